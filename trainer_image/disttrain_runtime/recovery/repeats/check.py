"""`RepeatCheck`: keeps the outcome of the steps that a recovery would repeat, and compares the repeated steps.

Only the attempt that has saved a state knows which steps follow from it. A later one has recovered already, and may
have lost the same state in the same way. So each snapshot and each checkpoint names its attempt, and only its records
of steps count.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from torch import Tensor

from disttrain_contract.losses import EMPTY_SAMPLE, ROUNDED_STEPS, Difference, StepComparison, StepOutcome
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
        scope: Steps are comparable only if this text is the same, such as for one rank in a group of one size.

    Attributes:
        non_finite_step: The first step with a loss that was not finite, or 0. The reader resets it.
        withholds_difference: Whether a difference stays out of the checks until `release_difference`.
        is_second_repetition: Whether the steps are compared with the first repetition, and not with the original.
        restored: A sample of the restored weights.
        original: The steps of the first attempt that are on record.
        recent: The latest steps of this process, while a difference may be withheld.
    """

    def __init__(
        self, checks: RecoveryChecks, memory: StepHistory | None, volume: StepHistory | None, attempt: str, scope: str
    ) -> None:
        self._checks = checks
        self._memory = memory
        self._volume = volume
        self.attempt = attempt
        self._scope = scope
        self._last_steps = {history: 0 for history in (memory, volume) if history is not None}
        """The last step that each history takes."""
        self._recorder = OutcomeRecorder()
        self._comparison = StepComparison(())
        self._is_between_steps = False
        self.non_finite_step = 0
        self.withholds_difference = self.is_second_repetition = False
        self.restored = EMPTY_SAMPLE
        self.original: list[StepOutcome] = []
        self.recent: deque[StepOutcome] = deque(maxlen=_STEPS_AFTER_CHECKPOINT)

    @property
    def is_enabled(self) -> bool:
        """Whether the steps of this call are compared."""
        return self._memory is not None

    @property
    def is_comparing(self) -> bool:
        """Whether this rank will compare a further step with its first attempt."""
        return not self._comparison.is_finished

    @property
    def withheld_difference(self) -> Difference | None:
        """The first difference, unless the checks have it."""
        return self._comparison.difference if self.withholds_difference else None

    def record_steps(self) -> AbstractContextManager[None]:
        """Record the backward passes and the updates inside the block."""
        return self._recorder.attach() if self._memory is not None else nullcontext()

    def start_comparison(
        self, attempt: str, step: int, list_weights: Callable[[], Sequence[Tensor]], *, was_damaged: bool = False
    ) -> None:
        """Compare the next steps with the steps that this attempt had made after the restored one."""
        self._recorder.discard_step()
        self._is_between_steps = True
        earlier = []
        if self.is_second_repetition:
            self._recorder.sampled_steps = SAMPLED_STEPS
        elif attempt:
            earlier = self.read_steps(attempt, step)
            self._recorder.sampled_steps = min(len(earlier), SAMPLED_STEPS)
        self.original = earlier
        self.restored = self._recorder.sample(list_weights).read()
        self._comparison = StepComparison(earlier, self.restored, was_damaged=was_damaged)
        self._checks.is_comparing = self.is_comparing or self.is_second_repetition

    def cancel_comparison(self) -> None:
        """Undo `start_comparison` before the first step."""
        self._comparison = StepComparison((), self.restored)
        self._checks.is_comparing = self.is_second_repetition

    def read_steps(self, attempt: str, after_step: int) -> list[StepOutcome]:
        """Return the steps of an attempt, or of a `write_repetition`, that follow this step."""
        found = (history.read(f"{self._scope} {attempt}", after_step) for history in self._last_steps)
        return max([[], *found], key=len)

    def write_repetition(self, attempt: str, first_step: int) -> None:
        """Store this process's steps from `first_step` on, in place of their first attempt."""
        for history in self._last_steps:
            for outcome in self.recent:
                if outcome.step >= first_step:
                    history.write(f"{self._scope} {attempt}", outcome)

    def release_difference(self) -> None:
        """Pass the result of the comparison on to the checks, also if it is a difference."""
        has_difference = self.withheld_difference is not None
        self.withholds_difference = False
        self.recent.clear()
        if has_difference:
            self._checks.set_repeated_steps(self._comparison)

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
        """Drop the batches and the backward passes between two steps, as in an evaluation."""
        if self._is_between_steps:
            self._is_between_steps = False
            self._recorder.begin_step()

    def end_step(
        self, step: int, rates: Sequence[float | Tensor], list_weights: Callable[[], Sequence[Tensor]]
    ) -> None:
        """Close the record of a step."""
        self._is_between_steps = True
        self._recorder.end_step(step, rates, list_weights)
        self.read_outcomes()

    def read_outcomes(self, *, waits: bool = False) -> None:
        """Store and compare the steps that the device has completed, or with `waits` all of them."""
        comparison = self._comparison
        for outcome in self._recorder.pop_outcomes(waits=waits):
            if self.withholds_difference:
                self.recent.append(outcome)
            if not all(map(math.isfinite, outcome.losses)):
                self.non_finite_step = self.non_finite_step or outcome.step
            for history, last_step in self._last_steps.items():
                if outcome.step <= last_step:
                    history.write(f"{self._scope} {self.attempt}", outcome)
            if not comparison.is_finished:
                comparison.add(outcome)
                if comparison.is_finished and self.withheld_difference is None:
                    self._checks.set_repeated_steps(comparison)

    def report_progress(self, *, is_final: bool = False) -> None:
        """Record the result so far.

        The result of the very first steps is held back, as lost state often shows later.
        """
        self.read_outcomes()
        if self.withholds_difference and (self.is_second_repetition or self._comparison.difference):
            return
        if is_final or self._comparison.doubt or self._comparison.num_equal >= ROUNDED_STEPS:
            self._checks.set_repeated_steps(self._comparison)
