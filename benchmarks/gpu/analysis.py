"""Derives the costs of steps, saves and kills from the step log of a job with one rank. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import median

from benchmarks.recovery.step_log import StepRecord


def compute_mean_step(records: Sequence[StepRecord]) -> float:
    """Return the mean seconds of consecutive steps."""
    return (records[-1].at - records[0].at) / 1e9 / (len(records) - 1)


def compute_save_cost(records: Sequence[StepRecord], saves: int) -> float:
    """Return the seconds that each save has added to consecutive steps, which span whole intervals.

    The job's own median step counts as undisturbed, so that a drift between two jobs does not count.
    """
    steps = [(after.at - before.at) / 1e9 for before, after in pairwise(records)]
    return (sum(steps) - len(steps) * median(steps)) / saves


def compute_kill_cost(records: Sequence[StepRecord], pid: int, step_seconds: float) -> float | None:
    """Return the seconds that the kill of a process has cost, or None until the job has made a new step.

    Raises:
        ValueError: The job has started over.
    """
    last = next(record for record in reversed(records) if record.pid == pid)
    later = [record for record in records if record.at > last.at]
    if any(record.step == 1 for record in later):
        raise ValueError(f"The job has started over after a kill at step {last.step}.")
    return next(((new.at - last.at) / 1e9 - step_seconds for new in later if new.step > last.step), None)
