"""Collects the state that a recovery has verified or could not restore, and reports that for all ranks together.

Each rank has one `RecoveryChecks`, at `RankRuntime.checks`. The code that restores something records its outcome there,
without communicating. The ranks call `publish` after the first step, after the repeated steps and at the end of
training. The operator derives the RecoveryExact condition from that report. The first one completes the recovery.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from disttrain_contract.compat import StrEnum
from disttrain_contract.losses import MIN_EQUAL_STEPS, Difference, StepComparison
from disttrain_contract.messages import REGISTER_STATE_FIX, RecoveryReport
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.rank.reporting import Reporter

_OLD_SHARES = "each rank's share of the data, which training has computed for another number of ranks"


class Check(StrEnum):
    """A part of the state that a recovery can verify, as the status names it."""

    WEIGHTS = "weights and buffers"
    OPTIMIZER = "optimizer state"
    OTHER_STATE = "other training state"
    DATA_POSITION = "data position"
    REPLICAS = "replicas"


class Deviation(StrEnum):
    """The way in which a restored state differs from the state of an undisturbed run."""

    INCOMPLETE = "incomplete"
    """Training would compute something else, for example without a hook, or on data that it has already seen."""
    RANDOM = "random"
    """Training draws other random numbers from the same distribution, which is equally valid."""
    CHOSEN = "chosen"
    """The user has asked for the change, by editing the program or with a setting."""
    UNCERTAIN = "uncertain"
    """An object differs that may be a cache as well as state. Training continues, and the repeated steps decide."""
    REPORTING = "reporting"
    """Only what the program reports differs, such as a log, a progress bar or a logged mean."""


@dataclass(frozen=True, slots=True, order=True)
class _DifferentStep:
    """A repeated step that differs from its first attempt. The earliest step of the lowest rank is reported."""

    step: int
    rank: int
    description: str


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankOutcomes:
    """One rank's part of a `RecoveryReport`, which describes the fields."""

    checked: list[str]
    not_restored: list[str]
    unchecked: list[str]
    is_comparing: bool
    is_noisy: bool
    repeated_steps: int
    rounding: float
    difference: _DifferentStep | None
    doubt: _DifferentStep | None
    copied_data: str


class RecoveryChecks:
    """The outcomes of this rank's checks since it last restored its state.

    Attributes:
        is_pending: Whether state was restored in the current process group, and `publish` has not been called since.
        is_comparing: Whether this rank repeats steps, and has no result for them yet.
        incomplete: The descriptions of the losses of the kind `INCOMPLETE`.
        was_incomplete: Whether the ranks that saved the restored state knew that a recovery would lose some of it.
        explains_differences: Whether a change is known with which the repeated steps may differ by any amount.
        named_loss: Describes an object that differs after the load, and that may be state or a cache.
        digest_copied_data: Returns a digest of the datasets and samplers that the rank reads, and that it has from a
            rank in a group of another size. It is empty if there are none.
        has_timer: Whether the restored state has a reading of a clock that training renews.
        has_stream_without_state: Whether the data position could only be reached by reading a stream again.
    """

    def __init__(self, reporter: Reporter, *, require_exact: bool) -> None:
        self._reporter = reporter
        self._require_exact = require_exact
        self.reset()

    def reset(self) -> None:
        """Start the checks of a training call, before its state is restored."""
        self.is_pending = self.is_comparing = self.has_stream_without_state = False
        self.incomplete: list[str] = []
        self.explains_differences = self.was_incomplete = self.has_timer = False
        self._noise = self.named_loss = ""
        self.digest_copied_data: Callable[[], str] = str
        self._checked: set[str] = set()
        self._not_restored: dict[str, Deviation] = {}
        self._unchecked: list[str] = []
        self._failed: set[str] = set()
        self._step = self._num_equal = 0
        self._rounding = 0.0
        self._difference: Difference | None = None
        self._doubt: Difference | None = None
        self._published = self._summarize()

    def set_restored_step(self, step: int) -> None:
        """Record the step from which training continues. At step 0 nothing is restored, so nothing is published."""
        self._step = step
        self.is_pending = step > 0

    @property
    def has_restored(self) -> bool:
        """Whether training in the current process group continues from an earlier state."""
        return self._step > 0

    @property
    def may_have_lost_problems(self) -> bool:
        """Whether a problem that is found now may have been part of the restored state, and has not begun since."""
        return self.is_pending or (self.has_restored and self.was_incomplete)

    @property
    def has_lost_generator(self) -> bool:
        """Whether training is known to draw other random numbers than an undisturbed run."""
        return Deviation.RANDOM in self._not_restored.values()

    @property
    def has_news(self) -> bool:
        """Whether a difference has been found or steps have been compared since the last `publish`."""
        return self.has_restored and not self.is_pending and self._summarize() != self._published

    def _summarize(self) -> tuple[int, ...]:
        return (
            len(self._not_restored),
            self._num_equal,
            self._difference is None,
            not self._noise,
            self._doubt is None,
            self.is_comparing,
        )

    def set_repeated_steps(self, comparison: StepComparison) -> None:
        """Record how the repeated steps compare with their first attempt."""
        self.is_comparing = False
        self._num_equal = comparison.num_equal
        self._rounding = comparison.rounding
        self._difference = comparison.difference
        self._doubt = comparison.doubt

    def set_noise(self, description: str) -> None:
        """Record a clause about repeated steps that have differed in each of two repetitions."""
        self.is_comparing = False
        self._noise = description

    def add_passed(self, check: Check) -> None:
        """Record that the live state equals its record from before the failure."""
        self._checked.add(check.value)

    def add_failed(self, check: Check) -> None:
        """Never list this check as passed, whatever other parts of the same state are found to be right."""
        self._failed.add(check.value)

    def add_not_restored(self, description: str, *parts: Check, kind: Deviation = Deviation.INCOMPLETE) -> None:
        """Record state that differs from an undisturbed run.

        Args:
            description: A noun phrase, such as "the data position".
            parts: The parts that the state belongs to, which then do not count as checked. The default is
                `OTHER_STATE`.
            kind: Decides whether training may continue from this state.
        """
        self._failed.update(part.value for part in parts or [Check.OTHER_STATE])
        if description in self._not_restored:
            return
        self._not_restored[description] = kind
        if kind is Deviation.INCOMPLETE:
            self.incomplete.append(description)
        elif kind is Deviation.CHOSEN:
            self.explains_differences = True

    def add_change(self, description: str) -> None:
        """Record an edit of the program or of its settings, as a noun phrase. The repeated steps may then differ."""
        self.explains_differences = True
        self.add_unchecked(f"the effect of {description}")

    def add_unchecked(self, description: str) -> None:
        """Record state that could not be compared, as a noun phrase such as "the optimizer state of DeepSpeed"."""
        self._unchecked.append(description)

    def publish(self, group: Group) -> None:
        """Report the outcomes of all ranks, if state was restored. Collective.

        Raises:
            InexactRecoveryError: State is missing or a step differs, and the job has set `spec.recovery.requireExact`.
        """
        if not self.has_restored:
            return
        own = _RankOutcomes(
            checked=sorted(self._checked - self._failed),
            not_restored=list(self._not_restored),
            unchecked=self._unchecked,
            is_comparing=self.is_comparing,
            is_noisy=bool(self._noise),
            repeated_steps=self._num_equal,
            rounding=self._rounding,
            difference=_locate_difference(self._difference, group.rank),
            doubt=_locate_difference(self._doubt, group.rank),
            copied_data=self.digest_copied_data() if self.is_pending else "",
        )
        ranks = group.all_gather(own)
        # Copies that differ between the ranks are the shares of the old group, so samples would be left out or doubled.
        if len({rank.copied_data for rank in ranks} - {""}) > 1:
            self.add_not_restored(_OLD_SHARES, Check.DATA_POSITION)
        difference = self._noise or _describe_first(rank.difference for rank in ranks)
        # A rank has nothing to compare if its pod is new, or if its pipeline stage has no loss.
        count = min((rank.repeated_steps for rank in ranks if rank.repeated_steps), default=0)
        report = RecoveryReport(
            step=self._step,
            checked=tuple(check.value for check in Check if all(check.value in rank.checked for rank in ranks)),
            not_restored=_merge([*(rank.not_restored for rank in ranks), list(self._not_restored)]),
            unchecked=_merge(rank.unchecked for rank in ranks),
            repeated_steps=count if count >= MIN_EQUAL_STEPS else 0,
            is_comparing=any(rank.is_comparing for rank in ranks),
            rounding=max(rank.rounding for rank in ranks),
            doubt="" if difference else _describe_first(rank.doubt for rank in ranks),
            difference=difference,
            is_noisy=any(rank.is_noisy for rank in ranks),
        )
        self.is_pending = False
        self._published = self._summarize()
        if group.is_rank_zero:
            self._reporter.report_recovery(report)
        if report.not_restored and self._require_exact:
            raise InexactRecoveryError(
                f"the recovery at step {self._step} did not restore {'; '.join(report.not_restored)}. The job fails "
                "because spec.recovery.requireExact is set. Register that state, or turn that option off"
            )
        if report.difference and self._require_exact:
            group.barrier()  # The first rank that fails ends the others, and rank zero must report first.
            raise InexactRecoveryError(
                f"after the recovery at step {self._step}, {report.difference}. The job fails because "
                f"spec.recovery.requireExact is set. {REGISTER_STATE_FIX}"
            )


def _locate_difference(difference: Difference | None, rank: int) -> _DifferentStep | None:
    return _DifferentStep(difference.step, rank, difference.describe(rank)) if difference else None


def _describe_first(steps: Iterable[_DifferentStep | None]) -> str:
    first = min(filter(None, steps), default=None)
    return first.description if first else ""


def _merge(lists: Iterable[Sequence[str]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(description for descriptions in lists for description in descriptions))
