"""Chooses the time between snapshots for a job that sets no number of steps. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

MAX_PAUSE_FRACTION = 0.01
"""The fraction of the time for which training waits for snapshots, unless failures are frequent."""
MAX_TRANSFER_FRACTION = 0.05
"""The fraction of the time in which large parts are on their way to the buddies, and compete with the gradients."""
FIRST_PAUSE_SLOWDOWN = 2.0
"""An estimate of how many times longer the first snapshot takes, in which all code runs for the first time."""
_PRIOR_SECONDS = 60.0
_NUM_PAUSES = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHistory:
    """The measurements of a training call. Each snapshot passes them on to the next processes.

    Attributes:
        pauses: The seconds for which training has waited for each of the last snapshots.
        transfer_seconds: The duration of the last transfer in the background, or 0 if none has been measured.
        trained_seconds: The time of training up to the last snapshot.
        failures: How often a snapshot was restored that no stop had asked for.
    """

    pauses: Sequence[float] = ()
    transfer_seconds: float = 0.0
    trained_seconds: float = 0.0
    failures: int = 0

    @property
    def pause_seconds(self) -> float:
        """The typical pause, or 0 before the first one."""
        return statistics.median_low(self.pauses or [0.0])

    def add_pause(self, seconds: float) -> SnapshotHistory:
        """Return the history with one more snapshot."""
        return replace(self, pauses=(*self.pauses, seconds)[-_NUM_PAUSES:])


def choose_interval(history: SnapshotHistory) -> float:
    """Return the seconds from the end of one snapshot to the next.

    With a pause of c and a failure every M seconds, it is the shorter of 100 c and the optimum of Young (1974), which
    is the square root of 2 c M.
    """
    pause = history.pause_seconds / (FIRST_PAUSE_SLOWDOWN if len(history.pauses) == 1 else 1)
    interval = pause / MAX_PAUSE_FRACTION
    if history.failures:
        interval = min(interval, math.sqrt(2 * pause * (_PRIOR_SECONDS + history.trained_seconds) / history.failures))
    return max(interval, history.transfer_seconds / MAX_TRANSFER_FRACTION)
