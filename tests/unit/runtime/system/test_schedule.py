"""Tests when a periodic action is due."""

from __future__ import annotations

from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime


def test_due_at_multiples_of_interval() -> None:
    schedule, last, saved = PeriodicSchedule(every_steps=10), StepTime(0, 0.0), []
    for step in range(1, 36):
        if schedule.is_due(last, step, now=float(step)):
            saved.append(step)
            last = StepTime(step, float(step))
    assert saved == [10, 20, 30]


def test_postponed_action_stays_due() -> None:
    schedule = PeriodicSchedule(every_steps=10)
    assert schedule.is_due(StepTime(10, 0.0), 23, 0.0), "20 went by while the disk was busy"
    assert not schedule.is_due(StepTime(23, 0.0), 29, 0.0)
    assert schedule.is_due(StepTime(23, 0.0), 30, 0.0)


def test_resume_keeps_multiples() -> None:
    assert list_due_steps(start=14, end=31) == [20, 30]


def list_due_steps(start: int, end: int) -> list[int]:
    schedule, last, saved = PeriodicSchedule(every_steps=10), StepTime(start, 0.0), []
    for step in range(start + 1, end):
        if schedule.is_due(last, step, 0.0):
            saved.append(step)
            last = StepTime(step, 0.0)
    return saved


def test_seconds_count_from_last_run() -> None:
    schedule = PeriodicSchedule(every_seconds=60)
    assert not schedule.is_due(StepTime(5, 100.0), 6, now=159.9)
    assert schedule.is_due(StepTime(5, 100.0), 6, now=160.0)
    assert not schedule.is_due(StepTime(5, 100.0), 5, now=999.0), "nothing new to save"


def test_min_interval_applies_only_to_seconds() -> None:
    assert not PeriodicSchedule(every_seconds=60).is_due(StepTime(5, 0.0), 6, now=100.0, min_interval=200.0)
    assert PeriodicSchedule(every_seconds=60).is_due(StepTime(5, 0.0), 6, now=200.0, min_interval=200.0)
    assert PeriodicSchedule(every_steps=3).is_due(StepTime(5, 0.0), 6, now=1.0, min_interval=200.0)


def test_empty_schedule_is_never_due() -> None:
    assert not PeriodicSchedule().is_due(StepTime(0, 0.0), 10**6, 1e9)
