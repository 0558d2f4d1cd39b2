"""Estimates what repeated steps cost with the default interval of snapshots. Pure. All times are in seconds."""

from __future__ import annotations

import math

from disttrain_runtime.recovery.snapshots.schedule import SnapshotHistory, choose_interval

_MANY_FAILURES = 1000


def compute_interval(pause: float, seconds_per_failure: float = math.inf) -> float:
    """Return the default interval of a job that has run for long enough to know its failure rate."""
    trained = _MANY_FAILURES * seconds_per_failure
    return choose_interval(SnapshotHistory(pauses=[pause] * 2, trained_seconds=trained, failures=_MANY_FAILURES))


def estimate_new_step(first_step: float, step: float, interval: float) -> float:
    """Return the mean time from a random kill to the end of the first new step, given that to the first step."""
    return first_step + max(0, interval - step) / 2
