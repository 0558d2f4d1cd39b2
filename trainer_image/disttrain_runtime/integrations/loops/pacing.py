"""Limits what protection costs a script that saves very often, or whose outer loop has few steps. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

FOLLOW_SECONDS = 10.0
COST_FACTOR = 20
MAX_TOP_FRACTION = 0.005
"""The fraction of the time that the records at the tops of outer loops should take."""
MAX_GAP_SECONDS, MAX_GAP_STEPS = 1.0, 64
"""The limits on the distance between two sync points, by which a stop is delayed."""
MIN_MEASURED_STEPS = 32


@dataclass(slots=True)
class SaveFollower:
    """Decides when a snapshot and a checkpoint follow a save of the script. The times are readings of one clock."""

    needs_snapshot: bool = False
    needs_checkpoint: bool = False
    next_snapshot: float = -math.inf
    next_checkpoint: float = -math.inf

    def note_script_save(self) -> None:
        """Record that the script has a newer state than the runtime."""
        self.needs_snapshot = self.needs_checkpoint = True

    def note_snapshot(self, now: float, seconds: float) -> None:
        """Record a snapshot that has just ended, whatever its reason."""
        self.needs_snapshot = False
        self.next_snapshot = now + min(FOLLOW_SECONDS, COST_FACTOR * seconds)

    def note_checkpoint(self, now: float, seconds: float) -> None:
        """Record a checkpoint likewise."""
        self.needs_checkpoint = False
        self.next_checkpoint = now + max(FOLLOW_SECONDS, COST_FACTOR * seconds)

    def pop_snapshot(self, now: float) -> bool:
        """Return whether to ask for a snapshot now."""
        is_due = self.needs_snapshot and now >= self.next_snapshot
        self.needs_snapshot &= not is_due
        return is_due

    def pop_checkpoint(self, now: float) -> bool:
        """Return whether to ask for a checkpoint now."""
        is_due = self.needs_checkpoint and now >= self.next_checkpoint
        self.needs_checkpoint &= not is_due
        return is_due


def choose_gap(steps: int, seconds: float, tops: int, top_seconds: float) -> int:
    """Return the steps between two sync points. Only an outer iteration that has one needs a record of its top.

    Args:
        steps: The steps so far.
        seconds: Their duration.
        tops: How many iterations of outer loops have begun meanwhile.
        top_seconds: The duration of one record.
    """
    if steps < MIN_MEASURED_STEPS or tops * top_seconds <= MAX_TOP_FRACTION * seconds:
        return 1
    gap = min(MAX_GAP_STEPS, int(min(top_seconds / MAX_TOP_FRACTION, MAX_GAP_SECONDS) * steps / seconds))
    return max(gap, 1) if gap * tops > steps else 1


def find_next_multiple(step: int, intervals: Sequence[int]) -> int:
    """Return the first step from `step` on that is a multiple of one of the intervals that are not 0."""
    return min(step + -step % interval for interval in intervals if interval)
