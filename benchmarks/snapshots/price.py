"""Estimates what repeated steps cost, compared with 0.3.0, which repeated none but had slower steps. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from disttrain_runtime.recovery.memory.schedule import SnapshotHistory, choose_interval

_SHORTEST_SECONDS = 30
_LONGEST_SECONDS = 365 * 24 * 3600
_MANY_FAILURES = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """The measurements of one job, in seconds.

    Attributes:
        step: A step without a snapshot.
        snapshot: The pause for a snapshot.
        restart: From a kill to the end of the first step.
        old_restart: The same with 0.3.0, where that step was a new one.
    """

    step: float
    snapshot: float
    restart: float
    old_restart: float

    def compute_interval(self, seconds_per_failure: float = math.inf) -> float:
        """Return the default interval of a job that has run for long enough to know its failure rate."""
        trained = _MANY_FAILURES * seconds_per_failure
        history = SnapshotHistory(pauses=[self.snapshot] * 2, trained_seconds=trained, failures=_MANY_FAILURES)
        return choose_interval(history)

    def estimate_new_step(self, interval: float) -> float:
        """Return the mean time to the end of the first new step, for a kill at a uniformly random time."""
        return self.restart + max(0, interval - self.step) / 2

    def find_break_even(self, old_slowdown: float) -> float:
        """Return the longest time between failures at which 0.3.0 trains more per hour, which may be infinite or 0.

        Args:
            old_slowdown: The fraction by which a step of 0.3.0 is longer than `step`.
        """
        seconds = float(_LONGEST_SECONDS)
        while seconds >= _SHORTEST_SECONDS:
            interval = self.compute_interval(seconds)
            # Without the failure, the interrupted step would have ended half a step later.
            ours = (seconds + self.step / 2 - self.estimate_new_step(interval)) / (1 + self.snapshot / interval)
            old = (seconds + self.step / 2 - self.old_restart) / (1 + old_slowdown)
            if old > ours:
                return math.inf if seconds == _LONGEST_SECONDS else seconds
            seconds /= 1.01
        return 0.0


def describe_break_even(seconds: float) -> str:
    """Return when 0.3.0 was faster, given the result of `Costs.find_break_even`."""
    if math.isinf(seconds):
        return "at any failure rate"
    if not seconds:
        return f"at no rate up to one failure in {_SHORTEST_SECONDS} s"
    return f"above one failure in {seconds / 60:.1f} min"
