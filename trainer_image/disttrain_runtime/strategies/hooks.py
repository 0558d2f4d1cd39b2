"""The calls that a strategy makes into the training loop that drives it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from disttrain_contract.stall import Phase
from disttrain_runtime.task.data import Batch


@dataclass(frozen=True, slots=True)
class StrategyHooks:
    """Connects a strategy to heartbeats, checkpointing and recovery. The defaults do nothing.

    Attributes:
        enter: Records the phase of the step that this rank enters. The watchdog uses the phases to tell a rank that
            hangs from the ranks that wait for it.
        before_update: Called once per sync point, when this rank has everything that it needs to commit the step and
            has not committed it yet.
        is_aborted: Returns whether the process group was aborted, so that the current step cannot finish.
        after_backward: Gets this rank's batch and its mean loss, before anything is updated. It may communicate.
        after_update: Gets the number of completed steps, as the last part of each update. It must not communicate.
    """

    enter: Callable[[Phase], None] = lambda phase: None
    before_update: Callable[[], None] = lambda: None
    is_aborted: Callable[[], bool] = lambda: False
    after_backward: Callable[[Batch, Tensor], None] = lambda batch, loss: None
    after_update: Callable[[int], None] = lambda step: None
