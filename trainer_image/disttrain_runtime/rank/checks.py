"""Collects what a recovery has verified and what it could not restore, and reports that for all ranks together.

Each rank has one `RecoveryChecks`, at `RankRuntime.checks`. The code that restores something records its outcome there,
without communicating. After the first new step, and again at the end of training, the ranks call `publish`. The
operator derives the RecoveryExact condition from that report, and counts the recovery as complete only then.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence

from disttrain_contract.compat import StrEnum
from disttrain_contract.messages import RecoveryReport
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.rank.reporting import Reporter


class Check(StrEnum):
    """What a recovery can verify, as the status names it."""

    WEIGHTS = "weights and buffers"
    OPTIMIZER = "optimizer state"
    OTHER_STATE = "other training state"
    DATA_POSITION = "data position"
    REPLICAS = "replicas"
    STEP_COUNT = "number of steps"


class RecoveryChecks:
    """The outcomes of this rank's checks since it last restored its state.

    Attributes:
        is_pending: Whether state was restored in the current process group, and `publish` has not been called since.
    """

    def __init__(self, reporter: Reporter, *, require_exact: bool) -> None:
        self._reporter = reporter
        self._require_exact = require_exact
        self.reset()

    def reset(self) -> None:
        """Start the checks of a training call, before its state is restored."""
        self.is_pending = False
        self._checked: set[str] = set()
        self._not_restored: list[str] = []
        self._unchecked: list[str] = []
        self._step = self._num_published = 0

    def set_restored_step(self, step: int) -> None:
        """Record the step from which training continues. At step 0 nothing is restored, so nothing is published."""
        self._step = step
        self.is_pending = step > 0

    @property
    def has_restored(self) -> bool:
        """Whether training in the current process group continues from an earlier state."""
        return self._step > 0

    @property
    def is_exact(self) -> bool:
        """Whether nothing on this rank is known to differ from an undisturbed run."""
        return not self._not_restored

    @property
    def is_verified(self) -> bool:
        """Whether this rank has also compared everything."""
        return self.is_exact and not self._unchecked

    @property
    def has_news(self) -> bool:
        """Whether a difference has been found since the last `publish`."""
        return self.has_restored and not self.is_pending and len(self._not_restored) > self._num_published

    def add_passed(self, check: Check) -> None:
        """Record that the live state equals what was recorded before the failure."""
        self._checked.add(check.value)

    def remove_passed(self, check: Check) -> None:
        """Withdraw a check that has failed when it was repeated."""
        self._checked.discard(check.value)

    def add_not_restored(self, description: str) -> None:
        """Record state that differs from an undisturbed run, as a noun phrase such as "the data position"."""
        self._not_restored.append(description)

    def add_unchecked(self, description: str) -> None:
        """Record state that could not be compared, as a noun phrase such as "the optimizer state of DeepSpeed"."""
        self._unchecked.append(description)

    def publish(self, group: Group) -> None:
        """Report the outcomes of all ranks, if state was restored. Collective.

        Raises:
            InexactRecoveryError: Something was not restored, and the job has set `spec.recovery.requireExact`.
        """
        if not self.has_restored:
            return
        own = json.dumps([sorted(self._checked), self._not_restored, self._unchecked]).encode()
        checked, not_restored, unchecked = zip(*map(json.loads, group.all_gather_bytes(own)), strict=True)
        report = RecoveryReport(
            step=self._step,
            checked=tuple(check.value for check in Check if all(check.value in passed for passed in checked)),
            not_restored=_merge(not_restored),
            unchecked=_merge(unchecked),
        )
        self.is_pending = False
        self._num_published = len(self._not_restored)
        if group.is_rank_zero:
            self._reporter.report_recovery(report)
        if report.not_restored and self._require_exact:
            raise InexactRecoveryError(
                f"the recovery at step {self._step} did not restore {'; '.join(report.not_restored)}. The job fails "
                "because spec.recovery.requireExact is set. Register that state, or turn that option off"
            )


def _merge(rows: Iterable[Sequence[str]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(description for row in rows for description in row))
