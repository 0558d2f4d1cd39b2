"""Tests that a rank can leave a group with a collective that never ends, and join the next group.

There is no GPU here, so for NCCL this checks only which groups are aborted and when.
"""

from __future__ import annotations

import socket
import threading
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

from disttrain_runtime.distributed import group as groups
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.distributed.group import Group, abort_group, leave_group
from disttrain_runtime.errors import PeerGoneError
from support.harness.gloo_group import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def leave_with_pending_collective(join_group: Any) -> list[int]:
    """Leave a collective pending, as if its completion was lost with a connection.

    Rank 1 stays alive but never joins it. gloo's destructor then blocks, and DDP would run it in the main thread.
    """
    group, _ = join_group()
    kept_groups = [dist.group.WORLD] if not group.is_rank_zero else []  # Destroying it would release rank 0.
    if group.is_rank_zero:
        dist.all_reduce(torch.zeros(1), async_op=True)
    leave_group()
    group, _ = join_group()
    return group.all_gather_int(group.rank + 10 * (1 + len(kept_groups)))


def abort_with_fake_gpu(join_group: Any) -> tuple[set[str], set[str], list[str]]:
    """Abort a mesh with the CUDA calls faked. Return all groups, the aborted groups and the errors raised."""
    group, sockets = join_group()
    calls, errors = list[str](), list[str]()
    patch = pytest.MonkeyPatch()
    patch.setattr(torch.cuda, "current_stream", lambda device: Mock())
    patch.setattr(groups, "_abort", lambda broken: calls.append(broken.group_name))
    init_device_mesh("cpu", (1, 2), mesh_dim_names=("data", "stage"))
    dist.barrier()  # Aborting while the peer still connects would break its setup.
    all_groups = {made.group_name for made in dist.distributed_c10d._world.pg_map}
    on_gpu = replace(group, device=torch.device("cuda"))
    on_gpu.wait_for_device()
    with patch.context() as gpu:
        gpu.setattr(torch.cuda, "is_available", lambda: True)
        abort_group(sockets)
    errors += _collect_error(on_gpu)
    leave_group()
    join_group()
    errors += _collect_error(on_gpu)
    patch.undo()
    return all_groups, set(calls), errors


def abort_late_subgroup(join_group: Any, includes_existing: bool) -> bytes:
    """Abort a wait in a subgroup that the peer never joins, and return what the user's connection then carries."""
    group, sockets = join_group()
    sockets.record_peers()
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname(), 5) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        subgroup = dist.new_group()
        dist.barrier()
        timer = threading.Timer(
            0.5, abort_group, [GroupSockets(includes_existing=True) if includes_existing else sockets]
        )
        timer.start()
        with pytest.raises(RuntimeError):
            dist.recv(torch.zeros(1), 1 - group.rank, subgroup)
        timer.join()
        leave_group()
        join_group()
        with server.accept()[0] as accepted:
            accepted.sendall(b"x")
            return client.recv(1)


@pytest.mark.parametrize("includes_existing", [False, True])
def test_abort_ends_late_subgroup_and_spares_user(includes_existing: bool) -> None:
    assert run_on_ranks(2, abort_late_subgroup, includes_existing) == [b"x", b"x"]


def _collect_error(group: Group) -> list[str]:
    try:
        group.wait_for_device()
    except PeerGoneError as error:
        return [str(error)]
    return []


def test_abort_covers_all_mesh_groups_and_raises() -> None:
    for all_groups, aborted, errors in run_on_ranks(2, abort_with_fake_gpu):
        assert aborted == all_groups and len(all_groups) > 1
        assert errors == ["a collective on the GPU was aborted"], "the next group raises nothing"


def test_pending_collective_does_not_block_next_group() -> None:
    assert run_on_ranks(2, leave_with_pending_collective) == [[10, 21], [10, 21]]
