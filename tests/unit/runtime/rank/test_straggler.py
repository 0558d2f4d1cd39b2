"""Tests that a rank is reported only while it is consistently slow."""

from __future__ import annotations

import random

import pytest

from disttrain_contract.messages import Straggler
from disttrain_runtime.rank.straggler import REQUIRED_READINGS, StragglerState, find_outlier, update_straggler_state

EVEN = [0.10, 0.10, 0.10, 0.10]
SLOW = [0.10, 0.10, 0.40, 0.10]


def straggler_after(*readings: list[float], before: StragglerState | None = None) -> Straggler | None:
    return state_after(*readings, before=before).straggler


def state_after(*readings: list[float], before: StragglerState | None = None) -> StragglerState:
    state = before or StragglerState()
    for seconds in readings:
        state = update_straggler_state(state, seconds)
    return state


def test_consistently_slow_rank_is_reported() -> None:
    assert straggler_after(*[SLOW] * (REQUIRED_READINGS - 1)) is None
    assert straggler_after(*[SLOW] * REQUIRED_READINGS) == Straggler(rank=2, factor=4.0)


def test_brief_slowdown_is_ignored() -> None:
    assert straggler_after(*[SLOW, SLOW, EVEN] * 20) is None


def test_alternating_slow_ranks_are_ignored() -> None:
    turns = [[0.4 if rank == turn % 4 else 0.1 for rank in range(4)] for turn in range(40)]
    assert straggler_after(*turns) is None


def test_report_stays_until_rank_recovers() -> None:
    straggler = state_after(*[SLOW] * REQUIRED_READINGS)
    half = [0.10, 0.10, 0.14, 0.10]
    assert straggler_after(*[half] * 20, before=straggler) == straggler.straggler, (
        "it is still above the recovery threshold"
    )
    assert (
        straggler_after(*[EVEN] * (REQUIRED_READINGS - 1), SLOW, *[EVEN] * (REQUIRED_READINGS - 1), before=straggler)
        == straggler.straggler
    )
    assert straggler_after(*[EVEN] * REQUIRED_READINGS, before=straggler) is None


@pytest.mark.parametrize("seconds", [[], [0.1], [0.1, 0.9], [0.0, 0.0, 0.0]])
def test_no_outlier_with_too_little_data(seconds: list[float]) -> None:
    assert find_outlier(seconds) is None


def test_no_outlier_when_all_ranks_differ() -> None:
    assert find_outlier([0.1, 0.2, 0.3, 0.4, 0.5, 0.6]) is None


def test_slowest_of_two_slow_ranks_is_reported() -> None:
    assert find_outlier([0.1, 0.1, 0.1, 0.5, 0.3]) == Straggler(rank=3, factor=5.0)


def test_noise_causes_no_report() -> None:
    """One hour of eight ranks whose times vary by 10%."""
    rng, state = random.Random(5), StragglerState()
    for _ in range(3600):
        state = update_straggler_state(state, [0.1 * rng.lognormvariate(0.0, 0.1) for _ in range(8)])
        assert state.straggler is None


def test_removed_rank_is_forgotten() -> None:
    assert straggler_after(*[EVEN[:2]] * REQUIRED_READINGS, before=state_after(*[SLOW] * REQUIRED_READINGS)) is None
