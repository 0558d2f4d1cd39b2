"""Follows the comparison of the ranks over time, on rank zero. It only reports, and the planner decides on a move.

As in Greyhound (arXiv:2410.12588), a move is worthwhile once the time that was lost exceeds its cost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from disttrain_contract.step_times import LENIENT, MIN_STEPS, RankTimes, Straggler, find_stragglers, is_comparable

CONFIRMED_SECONDS, CONFIRMED_STEPS = 10.0, MIN_STEPS
"""How long a result must hold before it is reported. By then, other steps have given it a second time."""
PERSISTENT_SECONDS, PERSISTENT_STEPS = 60.0, 2 * MIN_STEPS
MOVE_SECONDS = 20.0
"""An estimate of the duration of a move besides the restore and the first step, which are measured."""


@dataclass(slots=True)
class _Period:
    """The time for which a result has held."""

    steps: int = 0
    seconds: float = 0.0
    lost_seconds: float = 0.0

    @property
    def is_confirmed(self) -> bool:
        return self.steps >= CONFIRMED_STEPS and self.seconds >= CONFIRMED_SECONDS

    def extend(self, steps: int, seconds: float, lost_per_step: float = 0.0) -> None:
        self.steps += steps
        self.seconds += seconds
        self.lost_seconds += steps * lost_per_step


class StragglerDetector:
    """Compares the ranks at each progress report.

    Args:
        started_at: When the training call began, in seconds.

    Attributes:
        straggler: Of the ranks that have stayed slow, the one that has cost the most time.
    """

    def __init__(self, started_at: float) -> None:
        self.straggler: Straggler | None = None
        self._updated_at = started_at
        self._step: int | None = None
        self._move_seconds = MOVE_SECONDS
        self._slow: dict[int, _Period] = {}
        self._balanced = _Period()

    @property
    def is_balanced(self) -> bool:
        """Whether no rank has come close to being a straggler for a while."""
        return self._balanced.is_confirmed

    def update(self, ranks: Sequence[RankTimes], step: int, now: float) -> None:
        """Add the measurements of all ranks up to a step."""
        steps, seconds = 0 if self._step is None else step - self._step, now - self._updated_at
        if self._step is None:
            self._move_seconds += seconds
        self._step, self._updated_at = step, now
        if steps <= 0 or not is_comparable(ranks):
            return
        suspects = find_stragglers(ranks, LENIENT)
        earlier = self._slow
        self._slow = {s.rank: earlier[s.rank] for s in suspects if s.rank in earlier and earlier[s.rank].is_confirmed}
        if suspects:
            for slow in find_stragglers(ranks):
                self._slow[slow.rank] = earlier.get(slow.rank, _Period())
                self._slow[slow.rank].extend(steps, seconds, slow.lost_seconds)
        if suspects:
            self._balanced = _Period()
        else:
            self._balanced.extend(steps, seconds)
        confirmed = [s for s in suspects if s.rank in self._slow and self._slow[s.rank].is_confirmed]
        slowest = max(confirmed, key=lambda s: self._slow[s.rank].lost_seconds, default=None)
        self.straggler = slowest and replace(slowest, is_persistent=self._is_persistent(self._slow[slowest.rank]))

    def _is_persistent(self, period: _Period) -> bool:
        is_long = period.steps >= PERSISTENT_STEPS and period.seconds >= PERSISTENT_SECONDS
        return is_long and period.lost_seconds >= self._move_seconds
