"""A rank leaves a group in which something is under way that will never end, and belongs to the next one all the same.

Of NCCL only who is called and when: there is no GPU here.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

from disttrain_runtime.distributed import group as groups
from disttrain_runtime.distributed.group import Group, abort_group, destroy_groups, leave_group
from disttrain_runtime.errors import PeerGoneError
from support.harness.gloo_group import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def left_in_the_middle(meet: Any) -> list[int]:
    """Rank 1 never comes to the exchange, and lives: as when the end of an exchange was lost with a connection. gloo's destructor
    waits for it; torch's DDP calls it in the next group, in the rank's own thread."""
    group, _ = meet()
    stays = [dist.group.WORLD] if not group.is_rank_zero else []  # else its end would be rank 0's, too
    if group.is_rank_zero:
        dist.all_reduce(torch.zeros(1), async_op=True)
    leave_group()
    group, _ = meet()
    destroy_groups()
    return group.all_gather_int(group.rank + 10 * (1 + len(stays)))


def broken_off_on_a_gpu(meet: Any) -> tuple[set[str], set[str], list[str]]:
    """What there is beside the calls to the GPU's library is real. The groups of a mesh, those that were aborted, and what was said."""
    group, connections = meet()
    calls, said = list[str](), list[str]()
    patch = pytest.MonkeyPatch()
    patch.setattr(torch.cuda, "current_stream", lambda device: SimpleNamespace(synchronize=lambda: None))
    patch.setattr(groups, "_abort", lambda broken: calls.append(broken.group_name))
    init_device_mesh("cpu", (1, 2), mesh_dim_names=("data", "stage"))
    dist.barrier()  # who cuts while the other one still connects breaks more than is meant
    there = {made.group_name for made in dist.distributed_c10d._world.pg_map}
    on_gpu = replace(group, device=torch.device("cuda"))
    on_gpu.wait_for_device()
    with patch.context() as gpu:
        gpu.setattr(torch.cuda, "is_available", lambda: True)
        abort_group(connections)
    said += _complaint(on_gpu)
    leave_group()
    meet()
    said += _complaint(on_gpu)
    patch.undo()
    return there, set(calls), said


def _complaint(group: Group) -> list[str]:
    try:
        group.wait_for_device()
    except PeerGoneError as error:
        return [str(error)]
    return []


def test_all_groups_of_a_mesh_are_aborted_and_what_was_broken_off_becomes_no_state() -> None:
    for there, aborted, said in run_on_ranks(2, broken_off_on_a_gpu):
        assert aborted == there and len(there) > 1
        assert said == ["a collective on the GPU was aborted"], "and the next group is whole"


def test_what_never_ends_in_a_group_that_was_left_holds_up_nobody_in_the_next() -> None:
    assert run_on_ranks(2, left_in_the_middle) == [[10, 21], [10, 21]]
