"""Tests how the ranks choose a sync point in the background."""

from __future__ import annotations

import time
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

from hypothesis import given, settings
from hypothesis import strategies as st

from disttrain_runtime.distributed import links
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.recovery.sync.coordinator import StepCoordinator
from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch


def test_point_without_request_sends_nothing_and_needs_no_peer() -> None:
    with link_threads(3) as groups, patch.object(links, "send_all") as send:
        coordinator, *_ = map(StepCoordinator, groups)
        assert not any(coordinator.advance() for _ in range(100))
    send.assert_not_called()


def test_choice_is_ahead_of_the_fastest_rank() -> None:
    with link_threads(3) as groups:
        slow, fast, _idle = map(StepCoordinator, groups)
        for _ in range(4):
            fast.advance()
        slow.request()
        assert [slow.advance() for _ in range(6)] == [False] * 4 + [True, False]
        assert fast.advance()


@settings(max_examples=settings().max_examples // 4)
@given(st.integers(1, 7), st.sets(st.tuples(st.integers(0, 6), st.integers(1, 15))))
def test_all_ranks_choose_the_same_points(size: int, requests: set[tuple[int, int]]) -> None:
    def run(group: LinkedGroup) -> list[int]:
        coordinator = StepCoordinator(group)
        group.barrier()
        chosen = []
        for point in range(1, 21):
            if (group.rank, point) in requests:
                coordinator.request()
            if point > 15:
                group.barrier()
            time.sleep(0.0002 * (point * group.rank % 3))
            if coordinator.advance():
                chosen.append(point)
                group.barrier()
        return chosen

    with link_threads(size) as groups:
        first, *others = run_ranks(groups, run)
    assert others == [first] * (size - 1)
    assert all(point <= max(first) for rank, point in requests if rank < size)
