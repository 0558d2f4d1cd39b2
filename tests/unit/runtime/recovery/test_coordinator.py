"""Tests the encoding of control flags and the number of steps that skip the exchange."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from disttrain_runtime.recovery.flags import (
    EXCHANGE_INTERVAL_SECONDS,
    MAX_SKIPPED_STEPS,
    ControlFlags,
    Coordinator,
)

pytestmark = pytest.mark.torch


def test_maximum_combines_flags() -> None:
    rank_zero, stopping = ControlFlags(save=True, overlap=True), ControlFlags(stop=3)
    combined = list(map(max, rank_zero.to_ints(), stopping.to_ints()))
    assert ControlFlags.from_ints(combined) == ControlFlags(stop=3, save=True, overlap=True)


def test_flags_round_trip() -> None:
    flags = ControlFlags(stop=1, report=True, copy=True)
    assert ControlFlags.from_ints(flags.to_ints()) == flags


@pytest.mark.parametrize(
    ("step_seconds", "until_due", "skipped"),
    [
        (0.001, None, MAX_SKIPPED_STEPS),
        (0.001, 3, 2),
        (0.001, 1, 0),
        (0.06, None, 3),
        (EXCHANGE_INTERVAL_SECONDS, None, 0),
        (60.0, None, 0),
        (0.0, None, MAX_SKIPPED_STEPS),
    ],
)
def test_skipping_is_bounded_by_time_and_due_steps(step_seconds: float, until_due: int | None, skipped: int) -> None:
    coordinator = Coordinator()
    coordinator.step_seconds = step_seconds
    assert coordinator.steps_to_skip(until_due) == skipped
