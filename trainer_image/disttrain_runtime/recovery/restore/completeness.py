"""`CompletenessGuard`: keeps training from continuing with a restored state that is known to be incomplete.

The code that restores something records each loss in `RecoveryChecks`. The session calls `check` around each step, and
a rank with a loss of the kind `INCOMPLETE` then ends at once, before the script can save anything. The operator
answers with a `Rollback`, which `find` applies in the next processes.

The guard also keeps the `Lineage` of the live state, which says how far back the next processes have to go.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn

from disttrain_contract.rollback import EVERY_STEP, MAX_CAUSE, IncompleteState, identify_call
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import IncompleteStateError, WorkerError
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.restore.lineage import Lineage
from disttrain_runtime.recovery.tracking.carried import CarriedState


class CompletenessGuard:
    """The guard of one training call on one rank.

    Attributes:
        lineage: The history of the live state, without the durations of the steps of this process.
        call: The value for `IncompleteState.call`, after `begin`.
        is_active: Whether the call continues from a state of the runtime, and would give it up if it is incomplete.
        carried: The tracked state, whose comparison with the restored one lasts until the first step has ended.
    """

    def __init__(self, runtime: RankRuntime, checkpoints: CheckpointManager) -> None:
        self._runtime = runtime
        self._checkpoints = checkpoints
        self.lineage = Lineage(world_size=runtime.config.rank_info.world_size)
        self.call = ""
        self.is_active = self._is_first_call = False
        self._restored = Lineage()
        self.carried: CarriedState | None = None
        self._restored_step = self._step = 0
        self._step_ended_at: float | None = None
        self._timed_steps = self._agreed_step = 0
        self._timed_seconds = 0.0
        self._total_steps: int | None = None
        self._read_restored: Callable[[], str] | None = None

    def begin(self, call_number: int, step: int, read_restored: Callable[[], str] | None) -> None:
        """Start at a step.

        Args:
            call_number: The number of the call's directory on the volume.
            step: The number of completed steps.
            read_restored: Returns the encoded lineage of the state before it is loaded. None if the state is the
                script's own or the initial one, with which the job does what it would do under torchrun.
        """
        config = self._runtime.config
        self.call = identify_call(config.run.stage, call_number)
        self._is_first_call = not config.run.stage and call_number <= 1
        self.lineage = replace(self.lineage, loaded_step=script_files.current.get_loaded_step())
        self._restored_step = self._step = step
        self._read_restored = read_restored
        is_enforced = not (config.run.require_exact or config.identity.rules.allows_incomplete)
        self.is_active = read_restored is not None and step > 0 and is_enforced

    def record_origin(self, origin: str) -> None:
        """Set `Lineage.origin`."""
        self.lineage = replace(self.lineage, origin=origin)

    def inherit(self, encoded: str) -> None:
        """Continue the lineage of the loaded state."""
        restored = self._restored = Lineage.decode(encoded)
        self._read_restored = None
        self.lineage = replace(
            self.lineage,
            steps=restored.steps,
            seconds=restored.seconds,
            total_steps=restored.total_steps,
            incomplete_step=restored.incomplete_step,
            unnamed_loss=restored.unnamed_loss or self.lineage.unnamed_loss,
            consumes_input=restored.consumes_input,
        )
        if restored.consumes_input:  # A second repetition would only use up more, and going back would bring none back.
            self._runtime.checks.explains_differences = True
            self._yield_to_own_save()
        self._runtime.checks.was_incomplete = bool(restored.incomplete_step)
        if restored.unnamed_loss:
            self._runtime.checks.add_not_restored(restored.unnamed_loss)

    def expect_samples(self, *, is_same_program: bool) -> None:
        """Decide after `inherit` whether the datasets must be as they were. Other ranks may have other samples."""
        if self.carried is not None and self.carried.tracker is not None:
            is_same = is_same_program and self._restored.world_size == self.lineage.world_size
            self.carried.comparison.expect_samples(self._restored.samples if is_same else None)
            self.carried.compare(self._runtime.checks, has_stepped=False)

    def _yield_to_own_save(self) -> None:
        """Give up all states if the script has loaded a later save, because the input of its steps is gone."""
        own_step = script_files.current.get_loaded_step()
        # A save does not say which call has made it. The set-up may have loaded the weights of an earlier stage or
        # call, or the same ones as in the start that has saved the state.
        is_of_this_call = self._is_first_call and own_step != self._restored.loaded_step
        if self.is_active and is_of_this_call and own_step > self._restored_step:
            state = self._describe_state(f"the input of the steps up to the script's own save of step {own_step}")
            state = replace(state, first_step=EVERY_STEP)
            self._runtime.exit_with_failure(IncompleteStateError(self._restored_step, state), self._step)

    def find_unnamed_loss(self) -> str:
        """Return the loss that repeated steps have shown for this call, and record it in each state from now on."""
        rollbacks = self._runtime.config.identity.rules.rollbacks
        if cause := next((each.cause for each in rollbacks if each.is_unnamed and each.call == self.call), ""):
            self.lineage = replace(self.lineage, unnamed_loss=cause)
        return self.lineage.unnamed_loss

    def record_consumed_input(self) -> None:
        """Record that the steps use up their input."""
        self.lineage = replace(self.lineage, consumes_input=True)

    def record_review(self, step: int, *, is_incomplete: bool) -> None:
        """Record whether a recovery from this step would be incomplete."""
        since = 0
        if is_incomplete:
            since = self.lineage.incomplete_step or step
        if since != self.lineage.incomplete_step:
            self.lineage = replace(self.lineage, incomplete_step=since)

    @property
    def has_news(self) -> bool:
        """Whether the state has become incomplete or complete since `agree_on_incomplete_step`."""
        return self.lineage.incomplete_step != self._agreed_step

    def agree_on_incomplete_step(self, group: Group) -> bool:
        """Return whether any rank's state is incomplete, and keep the last checkpoint before that. Collective."""
        self._agreed_step = self.lineage.incomplete_step
        since = min(filter(None, group.all_gather_int(self.lineage.incomplete_step)), default=0)
        if since and group.is_rank_zero:
            self._checkpoints.steps.record_incomplete_step(since)
        return bool(since)

    def end_step(self, step: int, total_steps: int | None) -> None:
        """Add the time since the previous step, and `check`. The first step of a process has a warm-up, and no time."""
        now = self._runtime.clock()
        if self._step_ended_at is not None:
            self._timed_steps += step - self._step
            self._timed_seconds += now - self._step_ended_at
        self._step, self._step_ended_at = step, now
        self._total_steps = total_steps
        self._compare(has_stepped=True)

    def begin_step(self) -> None:
        """Look again for the restored objects, which the script may have computed meanwhile, and `check`."""
        self._compare(has_stepped=False)

    def _compare(self, *, has_stepped: bool) -> None:
        if self.carried is not None:
            self.carried.compare(self._runtime.checks, has_stepped=has_stepped)
        self.check()

    def check(self) -> None:
        """End the process if the restored state has proved to be incomplete."""
        if self.is_active and (losses := self._runtime.checks.incomplete):
            self.give_up("; ".join(losses), is_unnamed=bool(self._restored.unnamed_loss))

    def give_up(self, cause: str, *, is_unnamed: bool) -> NoReturn:
        """End the process without running the script's handlers, which could save the wrong state."""
        state = self._describe_state(cause, is_unnamed=is_unnamed)
        self._runtime.exit_with_failure(IncompleteStateError(self._restored_step, state), self._step)

    def explain_failure(self, list_losses: Callable[[], list[str]]) -> None:
        """Blame an error on the restored state if that is incomplete, given the losses that were saved with it.

        Such a state may not even fit the set-up, as when training has added parameters, and a framework's hooks may use
        it before the first step.
        """
        self.check()
        if self.is_active and self._read_restored is not None:
            losses = []
            with suppress(OSError, ValueError, WorkerError):  # The error that is being handled says why.
                losses = list_losses()
            if losses:
                self.give_up("; ".join(losses), is_unnamed=False)

    def describe_lost_position(self, problem: str) -> IncompleteState | None:
        """Return the report about a state whose position cannot be reached, or None if going back would not help."""
        if not self.is_active:
            return None
        if self._read_restored is not None:
            self.inherit(self._read_restored())
        if self.lineage.consumes_input:
            return None
        return self._describe_state(f"its position in the data ({problem})")

    def _describe_state(self, cause: str, *, is_unnamed: bool = False) -> IncompleteState:
        if self._read_restored is not None:
            self.inherit(self._read_restored())
        lineage = self._read_lineage()
        first_step = min(self._restored.incomplete_step or self._restored_step, self._restored_step)
        if is_unnamed:  # No test can tell which of the earlier states have it.
            first_step = EVERY_STEP
        return IncompleteState(
            call=self.call,
            step=self._step,
            first_step=first_step,
            cause=cause[:MAX_CAUSE],
            is_unnamed=is_unnamed,
            step_seconds=lineage.seconds / max(lineage.steps, 1),
            total_steps=lineage.total_steps,
        )

    def release(self) -> None:
        """End the call, and drop the reference to its state."""
        self.is_active = False
        self._read_restored = self.carried = None

    def encode_lineage(self) -> str:
        """Return the value for `StateRecord.lineage`, with the steps that this process has made."""
        return self._read_lineage().encode()

    def _read_lineage(self) -> Lineage:
        return replace(
            self.lineage,
            steps=self.lineage.steps + self._timed_steps,
            seconds=self.lineage.seconds + self._timed_seconds,
            total_steps=self._total_steps or self.lineage.total_steps,
        )
