"""Real gloo exchanges, cut at any moment: each of them ends, on every rank (docs/decisions/0018)."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist

from disttrain_runtime.distributed import abort as connections
from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.group import Group, leave_group, require_work
from support.harness.gloo_group import run_on_ranks

pytestmark = pytest.mark.torch
GROUPS = 20
"""Connections that were shut down both ways at once lost an exchange in every fifth."""


def cut_again_and_again(meet: Callable[[], tuple[Group, GroupSockets]]) -> int:
    """How many exchanges never ended."""
    connections.LINGER_SECONDS = 1.0  # a peer that gets no CPU time for this long may lose an exchange
    works: list[dist.Work] = []
    for number in range(GROUPS):
        group, own = meet()
        group.barrier()
        if group.rank == 1:
            threading.Timer(0.1 + number / 1000, own.abort).start()
        own.freeze()
        buckets = [torch.zeros(size) for size in (300_000, 1_000_000, 1_000_000)]
        with suppress(RuntimeError):
            while True:
                works += [require_work(dist.all_reduce(bucket, async_op=True)) for bucket in buckets]
                for work in works[-len(buckets) :]:
                    work.wait()
        own.abort()
        leave_group()
    meet()
    end = time.monotonic() + 10
    while (has_lost_peer := sum(not work.is_completed() for work in works)) and time.monotonic() < end:
        time.sleep(0.05)
    return has_lost_peer


@pytest.mark.more
def test_no_exchange_is_left_waiting() -> None:
    assert run_on_ranks(3, cut_again_and_again) == [0, 0, 0]
