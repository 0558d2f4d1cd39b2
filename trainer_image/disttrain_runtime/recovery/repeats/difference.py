"""`DifferenceTest`: finds out whether repeated steps differ because state was lost, or because the program is noisy.

The test spans two incarnations. The first one finds a difference that no edit explains, and records a few further
steps. Unless another input or known noise accounts for it, it asks for a restart. The second one makes these steps
again, and `noise` compares both repetitions. From the difference until the verdict, nothing is saved, so the restored
state remains the newest one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NoReturn

from disttrain_contract.exits import ExitCode
from disttrain_contract.losses import Quantity, compare_batches, find_other_input
from disttrain_contract.rollback import MAX_CAUSE, Repetition
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerStoppedError, StepsDifferError
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.repeats import noise
from disttrain_runtime.recovery.repeats.check import RepeatCheck
from disttrain_runtime.recovery.restore.completeness import CompletenessGuard

CLOSE_POINTS = 8
"""At how many sync points of a process the ranks meet for this test, and put off the snapshots that can wait.

Most lost state shows in these steps, and only the restored state lets the next processes lose it in the same way.
"""
_MAX_SIZE = 1e6
"""Stands for the infinite difference from a value of zero, which a message cannot hold."""


class _Stage(Enum):
    CLOSED = auto()
    COMPARING = auto()
    """Some rank compares its steps with their first attempt, and none has found a difference."""
    RECORDING = auto()
    """The steps have differed, and further ones are recorded for the next processes."""
    REPEATING = auto()
    """These are the next processes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankState:
    """One rank's comparison so far. The other fields describe its first difference, if `step` is not 0."""

    is_comparing: bool
    is_explained: bool
    last_known_step: int
    step: int = 0
    quantity: Quantity = Quantity.LOSS
    size: float = 0.0
    description: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankGaps:
    """How one rank's first repetition compares with the original steps, or with the second repetition.

    Attributes:
        gaps: The result of `noise.list_gaps`.
        changes: The result of `noise.list_changes`.
        other_input: An input that has differed for a reason of its own, as a noun phrase.
        has_lost_generator: Whether the rank is known to draw other random numbers than in the original steps.
        has_other_batches: Whether the two attempts had different batches.
    """

    gaps: list[float]
    changes: list[float]
    other_input: str
    has_lost_generator: bool
    has_other_batches: bool


class DifferenceTest:
    """The test of one training call on one rank. Its stage is equal on all ranks."""

    def __init__(self, runtime: RankRuntime, group: Group, repeats: RepeatCheck, guard: CompletenessGuard) -> None:
        self._runtime = runtime
        self._group = group
        self._repeats = repeats
        self._guard = guard
        self._stage = _Stage.CLOSED
        self._repetition: Repetition | None = None
        self._has_own_resume = False
        self._restored_step = 0

    def begin(self, step: int, *, has_own_resume: bool) -> None:
        """Start after the guard has begun at the restored step. Collective."""
        rules = self._runtime.config.identity.rules
        self._has_own_resume = has_own_resume
        self._restored_step = step
        if not (step and self._repeats.is_enabled) or rules.tolerates_differences:
            return
        # Pods that were created at different times may differ in `requireExact`.
        if self._group.all_reduce_max([not self._guard.is_active])[0]:
            return
        self._stage = _Stage.COMPARING
        self._repeats.withholds_difference = True
        asked = rules.repetition
        if asked and not asked.is_noise and asked.call == self._guard.call and asked.restored_step <= step < asked.step:
            self._stage, self._repetition = _Stage.REPEATING, asked
            self._repeats.is_second_repetition = True

    @property
    def needs_steps(self) -> bool:
        """Whether the next processes would test the steps that follow a stop."""
        rules = self._runtime.config.identity.rules
        return self._repeats.is_enabled and not (rules.tolerates_differences or rules.allows_incomplete)

    @property
    def forbids_saves(self) -> bool:
        """Whether the live state may be wrong."""
        return self._stage in (_Stage.RECORDING, _Stage.REPEATING)

    def postpones_snapshot(self, count: int) -> bool:
        """Return whether a snapshot that can wait should do so at the sync point with this number."""
        return self._stage is _Stage.COMPARING and count < CLOSE_POINTS

    def needs_barrier(self, count: int, step: int) -> bool:
        """Return whether all ranks must call `advance` at the sync point with this number."""
        if self._repetition is not None:
            return step >= self._repetition.last_step
        return self._stage is _Stage.COMPARING and count <= CLOSE_POINTS

    @property
    def has_news(self) -> bool:
        """Whether this rank has found a difference of which the others do not know yet."""
        return self._stage is _Stage.COMPARING and self._repeats.withheld_difference is not None

    def advance(self, step: int, *, must_decide: bool = False, must_stop: bool = False) -> None:
        """Take the next stage if it is due, which may end the process. Collective unless the test is over.

        Args:
            step: The number of completed steps.
            must_decide: Whether the state is about to be saved or used, so that no further step can be recorded.
            must_stop: Whether a rank has received SIGTERM.
        """
        if self._stage is _Stage.CLOSED:
            return
        self._repeats.read_outcomes(waits=True)
        self._guard.check()
        if self._stage is _Stage.COMPARING:
            self._compare(self._group.all_gather(self._describe_rank()), step)
        if self._repetition is None:
            return
        is_due = must_decide or step >= self._repetition.last_step
        if self._stage is _Stage.RECORDING and (is_due or must_stop):
            self._explain(self._repetition, self._group.all_gather)
        if (repetition := self._repetition) is None:
            return
        if must_stop:
            self._stop(step)
        if not is_due:
            return
        if self._stage is _Stage.RECORDING:
            self._ask_for_repetition(repetition, step)
        ranks = self._group.all_gather(self._measure(repetition))
        # The record may be lost, or belong to a group of another size.
        if not any(rank.gaps for rank in ranks) and not repetition.is_retry:
            self._ask_for_repetition(replace(repetition, is_retry=True), step)
        self._judge(repetition, ranks)

    def decide_alone(self, step: int) -> None:
        """End the test with what this rank knows, because the ranks no longer communicate. This may end the process."""
        if self._stage is _Stage.CLOSED:
            return
        self._repeats.read_outcomes(waits=True)
        if self._stage is _Stage.COMPARING:
            self._compare([self._describe_rank()], step)
        if self._repetition is not None and self._stage is _Stage.RECORDING:
            self._explain(self._repetition, lambda own: [own])
        if (repetition := self._repetition) is None:
            return
        if self._stage is _Stage.RECORDING:
            self._repeats.write_repetition(repetition.attempt, repetition.step)
            self._end_for_repetition(repetition, step)
        if (own := self._measure(repetition)).gaps:
            self._judge(repetition, [own])
        self._close()

    def _measure(self, repetition: Repetition) -> _RankGaps:
        repeats, checks = self._repeats, self._runtime.checks
        first, other = list(repeats.recent), repeats.original
        if self._stage is _Stage.REPEATING:
            first, other = repeats.read_steps(repetition.attempt, repetition.step - 1), first
        other_input = find_other_input(other, first, repetition.step, has_timer=checks.has_timer)
        return _RankGaps(
            gaps=[min(gap, _MAX_SIZE) for gap in noise.list_gaps(repetition, first, other, repeats.restored)],
            changes=[min(change, _MAX_SIZE) for change in noise.list_changes(repetition, first, other)],
            other_input=other_input and f"{other_input} (rank {self._group.rank})",
            has_lost_generator=checks.has_lost_generator,
            has_other_batches=not all(compare_batches(first, other).values()),
        )

    def _explain(self, repetition: Repetition, gather: Callable[[_RankGaps], Sequence[_RankGaps]]) -> None:
        """End the test if the difference needs no second repetition. One rank's input reaches all of them."""
        ranks = gather(self._measure(repetition))
        size = max(noise.measure_size(rank.gaps) for rank in ranks)
        self._repetition = replace(repetition, size=size)
        other_input = next((rank.other_input for rank in ranks if rank.other_input), "")
        if other_input and not noise.is_beyond_noise(size, [rank.changes for rank in ranks]):
            self._runtime.checks.add_not_restored(other_input, kind=Deviation.RANDOM)
            self._close()
        elif noise.is_known_noise(size, self._runtime.config.identity.rules.repetition):
            self._close()

    def _compare(self, ranks: Sequence[_RankState], step: int) -> None:
        differing = [rank for rank in ranks if rank.step]
        first = min(differing, key=lambda rank: (rank.step, rank.quantity is not Quantity.LOSS), default=None)
        if first is None:
            if not any(rank.is_comparing for rank in ranks):
                self._close()
            return
        if first.size < noise.MIN_DIFFERENCE or any(rank.is_explained for rank in ranks):
            self._close()
            return
        last_step = first.step + noise.EXTRA_STEPS
        if self._has_own_resume:  # In new steps, the script may save the wrong state, and later resume from that.
            last_step = min(last_step, max(rank.last_known_step for rank in ranks))
        self._stage = _Stage.RECORDING
        self._repetition = Repetition(
            call=self._guard.call,
            attempt=self._repeats.attempt,
            step=first.step,
            last_step=max(last_step, step),
            quantity=first.quantity,
            size=first.size,
            description=first.description[:MAX_CAUSE],
        )

    def _describe_rank(self) -> _RankState:
        state = _RankState(
            is_comparing=self._repeats.is_comparing,
            is_explained=self._runtime.checks.explains_differences,
            last_known_step=max((outcome.step for outcome in self._repeats.original), default=0),
        )
        if (found := self._repeats.withheld_difference) is None:
            return state
        return replace(
            state,
            step=found.step,
            quantity=found.quantity,
            size=min(found.size, _MAX_SIZE),
            description=found.describe(self._group.rank),
        )

    def _close(self) -> None:
        self._stage, self._repetition = _Stage.CLOSED, None
        self._repeats.release_difference()

    def _ask_for_repetition(self, repetition: Repetition, step: int) -> NoReturn:
        # Each process has its own attempt, and the next ones learn only one of them.
        attempt = self._group.broadcast_bytes(self._repeats.attempt.encode()).decode()
        self._repeats.write_repetition(attempt, repetition.step)
        self._group.barrier()  # The first rank that fails ends the others.
        self._end_for_repetition(replace(repetition, attempt=attempt), step)

    def _end_for_repetition(self, repetition: Repetition, step: int) -> NoReturn:
        repetition = replace(repetition, restored_step=self._restored_step, last_step=step)
        self._runtime.exit_with_failure(StepsDifferError(repetition), step)

    def _judge(self, repetition: Repetition, ranks: Sequence[_RankGaps]) -> None:
        # A generator that starts from the same seed in each process adds noise that no repetition shows.
        is_hidden = any(rank.has_lost_generator for rank in ranks) and not any(rank.has_other_batches for rank in ranks)
        if noise.is_beyond_noise(repetition.size, [rank.gaps + rank.changes * is_hidden for rank in ranks]):
            lost = self._runtime.checks.named_loss or "an unknown value"
            self._guard.give_up(f"{lost} ({repetition.description}, in two repetitions)", is_unnamed=True)
        cause = "A second repetition gave yet other values, so the program is not deterministic"
        if is_hidden:
            cause = "Other random numbers can account for that"
        self._runtime.checks.set_noise(f"{repetition.description}. {cause}")
        self._close()

    def _stop(self, step: int) -> NoReturn:
        """End the process without a save. The next start takes the same state, and tests it again."""
        if not self._runtime.stop_requested:
            error = PeerStoppedError(f"a rank was asked to stop, and the unconfirmed step {step} was not saved")
            self._runtime.exit_with_failure(error, step)
        flush_writers()
        os._exit(ExitCode.STOPPED)
