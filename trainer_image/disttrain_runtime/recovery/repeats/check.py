"""`RepeatCheck`: keeps the outcome of the steps that a recovery would repeat, and compares the repeated steps.

Only the attempt that has saved a state knows which steps follow from it. A later one has recovered already, and may
have lost the same state in the same way. So each snapshot and each checkpoint names its attempt, and only its records
of steps count.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from torch import Tensor

from disttrain_contract.losses import ROUNDED_STEPS, StepComparison
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.repeats.history import StepHistory
from disttrain_runtime.recovery.repeats.recorder import OutcomeRecorder

MEMORY_ROWS = 4096
VOLUME_ROWS = 251
"""A prime, so that the steps after a checkpoint rarely replace the steps after the previous one."""
_STEPS_AFTER_CHECKPOINT = 32
SAMPLED_STEPS = 1 + ROUNDED_STEPS
"""In how many steps after a snapshot the gradients and the weights are sampled. Later steps do not have that cost."""


class RepeatCheck:
    """The steps of one training call on one rank. No step communicates or waits for the device.

    Args:
        checks: Receives the result.
        memory: The history in the agent's memory, or None if the steps of this call are not compared.
        volume: The history that outlives the pod, if there is one.
        attempt: Identifies this process's call in the state that it saves.
        scope: Steps are comparable only if this text is the same, such as within one job and one size of the group.

    Attributes:
        non_finite_step: The first step with a loss that was not finite, or 0. The reader resets it.
    """

    def __init__(
        self, checks: RecoveryChecks, memory: StepHistory | None, volume: StepHistory | None, attempt: str, scope: str
    ) -> None:
        self._checks = checks
        self._memory = memory
        self._volume = volume
        self._attempt = attempt
        self._scope = scope
        self._last_steps = {history: 0 for history in (memory, volume) if history is not None}
        """The last step that each history takes."""
        self._recorder = OutcomeRecorder()
        self._comparison = StepComparison(())
        self._is_between_steps = False
        self.non_finite_step = 0

    def record_steps(self) -> AbstractContextManager[None]:
        """Record the backward passes and the updates inside the block."""
        return self._recorder.attach() if self._memory is not None else nullcontext()

    def start_comparison(
        self, attempt: str, step: int, list_weights: Callable[[], Sequence[Tensor]], *, was_damaged: bool = False
    ) -> None:
        """Compare the next steps with the steps that this attempt had made after the restored one."""
        self._recorder.discard_step()
        found = (history.read(f"{self._scope} {attempt}", step) for history in self._last_steps if attempt)
        longest = max([[], *found], key=len)
        self._recorder.sampled_steps = min(len(longest), SAMPLED_STEPS)
        self._comparison = StepComparison(longest, self._recorder.sample(list_weights).read(), was_damaged=was_damaged)
        self._checks.is_comparing = not self._comparison.is_finished

    def note_snapshot(self, step: int) -> None:
        """Keep the next steps, because a recovery could start at this one."""
        if self._memory is not None:
            self._last_steps[self._memory] = step + self._memory.num_rows
            self._recorder.sampled_steps = SAMPLED_STEPS

    def note_checkpoint(self, step: int) -> None:
        """Like `note_snapshot`, but also for a recovery in a new pod."""
        self.note_snapshot(step)
        if self._volume is not None:
            self._last_steps[self._volume] = step + _STEPS_AFTER_CHECKPOINT

    def begin_step(self) -> None:
        """Drop the backward passes between two steps, as in an evaluation."""
        if self._is_between_steps:
            self._is_between_steps = False
            self._recorder.discard_step()

    def end_step(
        self, step: int, rates: Sequence[float | Tensor], list_weights: Callable[[], Sequence[Tensor]]
    ) -> None:
        """Close the record of a step."""
        self._is_between_steps = True
        self._recorder.end_step(step, rates, list_weights)
        self.read_outcomes()

    def read_outcomes(self) -> None:
        """Store and compare the steps that the device has completed."""
        comparison = self._comparison
        for outcome in self._recorder.pop_outcomes():
            if not all(map(math.isfinite, outcome.losses)):
                self.non_finite_step = self.non_finite_step or outcome.step
            for history, last_step in self._last_steps.items():
                if outcome.step <= last_step:
                    history.write(f"{self._scope} {self._attempt}", outcome)
            if not comparison.is_finished:
                comparison.add(outcome)
                if comparison.is_finished:
                    self._checks.set_repeated_steps(comparison)

    def report_progress(self, *, is_final: bool = False) -> None:
        """Record the result so far.

        The result of the very first steps is held back, as lost state often shows later.
        """
        self.read_outcomes()
        if is_final or self._comparison.doubt or self._comparison.num_equal >= ROUNDED_STEPS:
            self._checks.set_repeated_steps(self._comparison)
