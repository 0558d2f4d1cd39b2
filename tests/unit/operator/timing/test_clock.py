"""Tests `SteadyClock` when the system clock is stepped."""

from __future__ import annotations

import logging
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_operator.timing.clock import SLEW_RATE, SteadyClock
from support.snapshots import NOW, active, make_job, run_plan, running


class Machine:
    """A fake machine with an adjustable wall clock and a monotonic clock."""

    def __init__(self) -> None:
        self.elapsed, self.offset = 0.0, 0.0
        self.steady = SteadyClock(
            lambda: NOW + timedelta(seconds=self.elapsed + self.offset), lambda: 7e5 + self.elapsed
        )

    def after(self, seconds: float) -> float:
        """Advance time and return the steady clock's reading in seconds since the start."""
        self.elapsed += seconds
        return (self.steady() - NOW).total_seconds()


def test_follows_wall_clock() -> None:
    machine = Machine()
    assert [machine.after(s) for s in (0, 1.5, HOUR)] == [0, 1.5, 1.5 + HOUR]


HOUR = 3600.0


@pytest.mark.parametrize("step", [-HOUR, HOUR])
def test_step_is_slewed_at_ten_percent(step: float) -> None:
    machine = Machine()
    machine.offset = step
    assert machine.after(0) == 0
    assert machine.after(100) == pytest.approx(100 + (10 if step > 0 else -10))
    assert machine.after(HOUR) == pytest.approx((HOUR + 100) * (1.1 if step > 0 else 0.9))


def test_forward_step_does_not_trigger_deadline() -> None:
    machine, job = Machine(), make_job(status=running(), active_deadline=timedelta(hours=2))
    machine.offset = 3 * HOUR
    machine.after(1)
    pods = [active(n) for n in range(3)]
    wall = NOW + timedelta(seconds=machine.elapsed + machine.offset)
    assert run_plan(job, *pods, now=wall).status.state == "Failed", "the wall clock would fail the job"
    assert run_plan(job, *pods, now=machine.steady()).status.state == "Running"


def test_offset_is_corrected_in_ten_times_its_size() -> None:
    machine = Machine()
    machine.offset = 60.0
    assert machine.after(599) < 659 - 0.05
    assert machine.after(2) == pytest.approx(661)
    assert machine.after(1000) == pytest.approx(1661)


@given(st.lists(st.tuples(st.floats(0, 1000), st.floats(-1e6, 1e6)), max_size=30))
def test_clock_is_monotonic_with_bounded_rate(changes: list[tuple[float, float]]) -> None:
    machine, before = Machine(), 0.0
    for elapsed, machine.offset in changes:
        now = machine.after(elapsed)
        slack = 1e-5  # A datetime has microsecond resolution.
        assert elapsed * (1 - SLEW_RATE) - slack <= now - before <= elapsed * (1 + SLEW_RATE) + slack
        before = now


def test_step_is_logged_once_and_drift_is_not(caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine()
    with caplog.at_level(logging.WARNING):
        for drift in range(10):
            machine.offset = drift / 20
            machine.after(1)
        assert not caplog.records
        machine.offset = -HOUR
        for _ in range(10):
            machine.after(1)
    assert [r.message for r in caplog.records] == [
        "the system clock jumped by -3600.4 s; deadlines and back-offs follow gradually"
    ]
