"""Limits the cost of protection for a script that saves very often, or whose outer loop has few steps. Pure.

```python
for epoch in range(100_000):  # Recording the start of each epoch would take longer than its two steps.
    for batch in (first, second):
        train_step(batch)
    torch.save(model.state_dict(), "last.pt")  # A checkpoint follows only some of these saves.
```
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

FOLLOW_SECONDS = 10.0
COST_FACTOR = 20
MAX_RECORD_FRACTION = 0.005
"""The fraction of the time that the records at the starts of outer loops should take."""
MAX_GAP_SECONDS, MAX_GAP_STEPS = 1.0, 64
"""The limits on the distance between two sync points, by which a stop is delayed."""
MIN_MEASURED_STEPS = 32


@dataclass(slots=True)
class SaveFollower:
    """Decides when a checkpoint follows a save of the script. The times are readings of one clock."""

    needs_checkpoint: bool = False
    next_checkpoint: float = -math.inf

    def note_script_save(self) -> None:
        """Record that the script has a newer state than the runtime."""
        self.needs_checkpoint = True

    def note_checkpoint(self, now: float, seconds: float) -> None:
        """Record a checkpoint that has just ended, for any reason."""
        self.needs_checkpoint = False
        self.next_checkpoint = now + max(FOLLOW_SECONDS, COST_FACTOR * seconds)

    def pop_checkpoint(self, now: float) -> bool:
        """Return whether to ask for a checkpoint now."""
        is_due = self.needs_checkpoint and now >= self.next_checkpoint
        self.needs_checkpoint &= not is_due
        return is_due


@dataclass(slots=True)
class SyncSchedule:
    """Decides which steps end in a sync point of the session, and which outer iterations may contain one.

    Attributes:
        gap: The multiples of this number are sync points. All ranks have the same.
        intervals: The multiples of these numbers are sync points too. All ranks have the same.
        num_steps: The steps that this process has made.
        record_seconds: How long the last record of an outer iteration's start has taken.
    """

    gap: int = 1
    intervals: Sequence[int] = ()
    num_steps: int = 0
    record_seconds: float = 0.0
    _lengths: dict[str, int] = field(default_factory=dict)
    """The most steps that an iteration of each loop has had."""
    _num_iterations: int = 0
    _first_step_at: float = 0.0

    def add_step(self, now: float) -> None:
        """Count a step that has ended."""
        self.num_steps += 1
        if self.num_steps == 1:
            self._first_step_at = now

    def add_length(self, key: str, steps: int) -> None:
        """Record how many steps an iteration of an outer loop has had."""
        self._lengths[key] = max(self._lengths.get(key, 0), steps)

    def begin_iteration(self, key: str | None, step: int, *, is_sync_pending: bool) -> bool:
        """Count an iteration of an outer loop, and return whether a sync point is expected inside it.

        Args:
            key: The key of the loop, or None if the step loop is not known yet.
            step: The number of completed steps.
            is_sync_pending: Whether the last of these steps has not had its sync point.
        """
        length = math.inf if key is None else self._lengths.get(key, math.inf)
        self._num_iterations += bool(length)
        return step + length >= find_next_multiple(step + (not is_sync_pending), [self.gap, *self.intervals])

    def is_sync_step(self, step: int) -> bool:
        """Return whether a step ends in a sync point."""
        return step == find_next_multiple(step, [self.gap, *self.intervals])

    def propose_gap(self, now: float) -> int:
        """Return the value of `gap` that this rank needs."""
        return choose_gap(self.num_steps, now - self._first_step_at, self._num_iterations, self.record_seconds)


def choose_gap(steps: int, seconds: float, iterations: int, record_seconds: float) -> int:
    """Return the steps between two sync points. Only an outer iteration that has one needs a record of its start.

    Args:
        steps: The steps so far.
        seconds: Their duration.
        iterations: How many iterations of outer loops have begun meanwhile.
        record_seconds: The duration of one record.
    """
    if steps < MIN_MEASURED_STEPS or iterations * record_seconds <= MAX_RECORD_FRACTION * seconds:
        return 1
    gap = min(MAX_GAP_STEPS, int(min(record_seconds / MAX_RECORD_FRACTION, MAX_GAP_SECONDS) * steps / seconds))
    return max(gap, 1) if gap * iterations > steps else 1


def find_next_multiple(step: int, intervals: Sequence[int]) -> int:
    """Return the first step from `step` on that is a multiple of one of the intervals that are not 0."""
    return min(step + -step % interval for interval in intervals if interval)
