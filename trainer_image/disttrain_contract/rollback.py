"""The messages with which a job leaves a restored state that is incomplete, or tests whether it is.

A rank that finds such a state fails with an `IncompleteState`. The operator answers with a `Rollback`, which tells the
next ranks which states to skip and how far back they may go.

Repeated steps that differ from their first attempt do not prove that state was lost, because the program may be noisy.
The ranks then fail with a `Repetition`, and the operator passes it on to the next ranks, which repeat the steps once
more. Lost state gives the same new values twice, and noise does not.
"""

from __future__ import annotations

from dataclasses import dataclass

from disttrain_contract.losses import Quantity

MAX_CAUSE = 400
"""Length limit for the description of a loss. The advice that follows it in a failure message must survive."""
EVERY_STEP = 1
"""The `first_step` of a loss that all states of a training call have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IncompleteState:
    """A restored state from which training would compute something else than an undisturbed run.

    Attributes:
        call: Identifies the training call, because each call of a script counts its steps from 0.
        step: The step of that state.
        first_step: The first step whose state is known to be incomplete. It is at most `step`.
        cause: A noun phrase that says what the state lacks.
        is_unnamed: Whether only repeated steps have shown the loss, so that no test of a later state would find it.
        step_seconds: The mean duration of the steps that have led to the state, or 0 if it is unknown.
        total_steps: The planned length of the call, or 0 if it is unknown.
    """

    call: str
    step: int
    first_step: int
    cause: str
    is_unnamed: bool = False
    step_seconds: float = 0.0
    total_steps: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollback:
    """The decision to give up the incomplete states of one training call.

    Attributes:
        call: See `IncompleteState`, as for `step`, `first_step`, `cause` and `is_unnamed`.
        incarnation: The last incarnation whose states are affected. Those of earlier jobs are affected too.
        earliest_step: If neither a complete state nor the program's own resume reaches this step, the job fails.
        seconds: The most training time that the rollback repeats.
        recovery: The job's count of recoveries at the time. The rollbacks of one recovery share one limit.
    """

    call: str
    step: int
    first_step: int
    cause: str
    is_unnamed: bool = False
    incarnation: int
    earliest_step: int = 0
    seconds: float = 0.0
    recovery: int = 0

    def rejects(self, step: int, incarnation: int) -> bool:
        """Return whether the call's state of a step must be skipped. Pass the incarnation 0 for an earlier job's."""
        return step >= self.first_step and incarnation <= self.incarnation


@dataclass(frozen=True, slots=True, kw_only=True)
class Repetition:
    """Repeated steps that have differed from their first attempt, without a known cause.

    Attributes:
        call: See `IncompleteState`.
        attempt: Identifies the process group that has repeated the steps, in the ranks' histories of steps.
        restored_step: The step from which they have started.
        step: The first step that has differed.
        last_step: The last step that was recorded for the next comparison.
        quantity: The kind of value that has differed first.
        size: How far that value was from the first attempt in these steps, as a relative difference.
        description: A clause with the step, the rank and the values.
        is_retry: Whether these steps replace a repetition whose record the ranks could not read.
        is_noise: Whether the second repetition has shown that the program is noisy. Later recoveries then tolerate
            a difference of about this size.
    """

    call: str
    attempt: str
    restored_step: int = 0
    step: int
    last_step: int
    quantity: Quantity = Quantity.LOSS
    size: float
    description: str
    is_retry: bool = False
    is_noise: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRules:
    """What the ranks of an incarnation must know to judge the state that they restore.

    Attributes:
        rollbacks: At most one for each training call.
        repetition: The steps that the ranks are to repeat a second time, unless they have proved to be noise.
        tolerates_differences: Whether repeated steps may differ without that test, because faulty hardware may have
            computed their first attempt.
        allows_incomplete: The value of `spec.recovery.allowIncomplete`.
    """

    rollbacks: tuple[Rollback, ...] = ()
    repetition: Repetition | None = None
    tolerates_differences: bool = False
    allows_incomplete: bool = False

    def find_rollback(self, call: str) -> Rollback | None:
        """Return the rollback of a training call, or None if its states may all be used."""
        if self.allows_incomplete:
            return None
        return next((each for each in self.rollbacks if each.call == call), None)


def identify_call(stage: str, call_number: int) -> str:
    """Return the value for the fields `call`, given the stage of the command and the number of the call's directory."""
    return f"{stage}/{max(call_number, 0)}".lstrip("/")  # A task has a negative number.
