"""Decides when the next fault is due. Pure. Steps are counted from 1 here, whichever numbers the program gives them."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from disttrain_contract.messages import FIRST_STEPS
from disttrain_contract.verification import PlannedFault

REPEATED_STEPS = 3


@dataclass(slots=True)
class FaultPlacement:
    """Rank 0's observations of the run.

    Attributes:
        limit: The number of steps after which the program is stopped.
        pending: The faults that have not been injected.
        last_fault: The step that preceded the last one.
        saves: The steps after which the script has saved.
        epochs: The first steps of later epochs.
    """

    limit: int
    pending: list[PlannedFault]
    last_fault: int = 0
    saves: set[int] = field(default_factory=set)
    epochs: set[int] = field(default_factory=set)

    def choose_next(self) -> tuple[PlannedFault, int]:
        """Return the next fault, and the earliest step whose state it should restore."""
        latest = max(self.limit - 2 * REPEATED_STEPS, 1)  # A run may have neither a save nor a second epoch.
        earliest = {
            PlannedFault.KILL_RANK: 1,
            PlannedFault.HANG: 1,
            PlannedFault.NAN: FIRST_STEPS + 1 - REPEATED_STEPS,  # An earlier one is handled differently.
            PlannedFault.KILL_ALL: min({latest, *self.saves}),
            PlannedFault.KILL_RANK_ZERO: min({latest, *self.epochs}),
            PlannedFault.SIGTERM: self.limit,
        }
        fault = min(self.pending, key=earliest.__getitem__)
        return fault, 0 if fault is PlannedFault.SIGTERM else earliest[fault]

    def is_due(self, completed: int, saved: int, *, is_step_end: bool) -> bool:
        """Return whether to inject the next fault now.

        Args:
            completed: The number of completed steps.
            saved: The step to which that fault would return.
            is_step_end: Whether that step has just ended and is not saved yet. Otherwise the next one is running.
        """
        fault, earliest = self.choose_next()
        if fault is PlannedFault.SIGTERM:
            return completed >= self.last_fault + is_step_end
        if completed <= self.last_fault or (fault is PlannedFault.NAN and not is_step_end):
            return False
        if fault is PlannedFault.NAN and completed <= FIRST_STEPS < self.limit - 1:
            return False
        if completed >= self.limit - len(self.pending):
            return True
        # The end of a step is for scripts that save too often or never call `backward`.
        interval = max((b - a for a, b in pairwise(sorted(self.saves))), default=self.limit)
        needed = interval if interval <= REPEATED_STEPS else REPEATED_STEPS + is_step_end
        return saved >= earliest and completed - saved >= needed
