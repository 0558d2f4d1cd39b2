"""The calls that a strategy makes into the training loop that drives it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from disttrain_contract.stall import Phase
from disttrain_runtime.task.data import Batch


@dataclass(frozen=True, slots=True)
class StrategyHooks:
    """Connects a strategy to heartbeats and to the task's callbacks. The defaults do nothing.

    Attributes:
        enter: Records the phase of the step that this rank enters. The watchdog uses the phases to tell a rank that
            hangs from the ranks that wait for it.
        after_backward: Gets this rank's batch and its mean loss, before anything is updated. It may communicate.
        after_update: Gets the number of completed steps, as the last part of each update. It must not communicate.
    """

    enter: Callable[[Phase], None] = lambda phase: None
    after_backward: Callable[[Batch, Tensor], None] = lambda batch, loss: None
    after_update: Callable[[int], None] = lambda step: None
