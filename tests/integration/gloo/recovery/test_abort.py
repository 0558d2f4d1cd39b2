"""Tests that aborting a gloo group at any moment ends every collective on every rank (docs/design/0018)."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist

from disttrain_runtime.distributed import abort
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.distributed.group import Group, leave_group, require_work
from support.harness.gloo_group import run_on_ranks

pytestmark = pytest.mark.torch
GROUPS = 20
"""Shutting sockets down in both directions at once lost a collective in every fifth group."""


def abort_repeatedly(join_group: Callable[[], tuple[Group, GroupSockets]]) -> int:
    """Return how many collectives never ended."""
    abort.LINGER_SECONDS = 1.0  # A peer without CPU time for this long may lose a collective.
    works: list[dist.Work] = []
    for number in range(GROUPS):
        group, sockets = join_group()
        group.barrier()
        if group.rank == 1:
            threading.Timer(0.1 + number / 1000, sockets.abort).start()
        sockets.record_peers()
        buckets = [torch.zeros(size) for size in (300_000, 1_000_000, 1_000_000)]
        with suppress(RuntimeError):
            while True:
                works += [require_work(dist.all_reduce(bucket, async_op=True)) for bucket in buckets]
                for work in works[-len(buckets) :]:
                    work.wait()
        sockets.abort()
        leave_group()
    join_group()
    deadline = time.monotonic() + 10
    while (pending := sum(not work.is_completed() for work in works)) and time.monotonic() < deadline:
        time.sleep(0.05)
    return pending


@pytest.mark.more
def test_abort_leaves_no_collective_pending() -> None:
    assert run_on_ranks(3, abort_repeatedly) == [0, 0, 0]
