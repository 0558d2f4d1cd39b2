"""The calls that a strategy makes into the training loop that drives it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from disttrain_contract.stall import Phase


@dataclass(frozen=True, slots=True)
class StrategyHooks:
    """Connects a strategy to heartbeats, checkpointing and recovery. The defaults do nothing.

    Attributes:
        enter: Records the phase of the step that this rank enters. The watchdog uses the phases to tell a rank that
            hangs from the ranks that wait for it.
        before_update: Called once per sync point, when this rank has everything that it needs to commit the step and
            has not committed it yet. If `Strategy.lockstep` is set, it must return only when all ranks have called it.
        is_aborted: Returns whether the process group was aborted, so that the current step cannot finish.
    """

    enter: Callable[[Phase], None] = lambda phase: None
    before_update: Callable[[], None] = lambda: None
    is_aborted: Callable[[], bool] = lambda: False
