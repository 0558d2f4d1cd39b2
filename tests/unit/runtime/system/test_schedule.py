"""When the next checkpoint is due."""

from __future__ import annotations

from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime


def test_every_ten_steps_means_at_the_tens() -> None:
    cadence, last, saved = PeriodicSchedule(every_steps=10), StepTime(0, 0.0), []
    for step in range(1, 36):
        if cadence.is_due(last, step, now=float(step)):
            saved.append(step)
            last = StepTime(step, float(step))
    assert saved == [10, 20, 30]


def test_what_was_put_off_stays_due_and_the_rhythm_returns() -> None:
    cadence = PeriodicSchedule(every_steps=10)
    assert cadence.is_due(StepTime(10, 0.0), 23, 0.0), "20 went by while the disk was busy"
    assert not cadence.is_due(StepTime(23, 0.0), 29, 0.0)
    assert cadence.is_due(StepTime(23, 0.0), 30, 0.0)


def test_after_a_resume_between_two_tens_the_tens_count() -> None:
    assert cadence_steps(start=14, end=31) == [20, 30]


def cadence_steps(start: int, end: int) -> list[int]:
    cadence, last, saved = PeriodicSchedule(every_steps=10), StepTime(start, 0.0), []
    for step in range(start + 1, end):
        if cadence.is_due(last, step, 0.0):
            saved.append(step)
            last = StepTime(step, 0.0)
    return saved


def test_seconds_are_counted_from_the_last_save() -> None:
    cadence = PeriodicSchedule(every_seconds=60)
    assert not cadence.is_due(StepTime(5, 100.0), 6, now=159.9)
    assert cadence.is_due(StepTime(5, 100.0), 6, now=160.0)
    assert not cadence.is_due(StepTime(5, 100.0), 5, now=999.0), "nothing new to save"


def test_what_takes_long_comes_less_often_by_the_clock_and_as_often_by_the_step() -> None:
    assert not PeriodicSchedule(every_seconds=60).is_due(StepTime(5, 0.0), 6, now=100.0, min_interval=200.0)
    assert PeriodicSchedule(every_seconds=60).is_due(StepTime(5, 0.0), 6, now=200.0, min_interval=200.0)
    assert PeriodicSchedule(every_steps=3).is_due(StepTime(5, 0.0), 6, now=1.0, min_interval=200.0)


def test_no_cadence_is_never_due() -> None:
    assert not PeriodicSchedule().is_due(StepTime(0, 0.0), 10**6, 1e9)
