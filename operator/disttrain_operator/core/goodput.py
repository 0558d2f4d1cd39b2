"""Where a job's time goes. One bucket runs at any moment; the ledger is written only when the bucket changes."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import TYPE_CHECKING

from disttrain_operator.core.conditions import ConditionType, find, is_true

if TYPE_CHECKING:
    from collections.abc import Mapping

    from disttrain_contract.messages import Checkpoint
    from disttrain_operator.core.model import Spec, Status


class Bucket(StrEnum):
    """What the time is spent on."""

    QUEUED = "queued"
    """Not admitted yet, for a claim is missing; or a worker waits for room in the cluster, be it at the start or after a failure."""
    SUSPENDED = "suspended"
    STARTING = "starting"
    """Pods, images, imports, the first step."""
    PRODUCTIVE = "productive"
    """New steps."""
    CHECKPOINT_STALL = "checkpointStall"
    """Training waited for a checkpoint: for the copy in memory, or at the end for the disk."""
    DETECTING = "detecting"
    """From the failure to the operator's knowledge of it."""
    RECOVERING = "recovering"
    """From there to the first step of the next incarnation."""
    RECOMPUTING = "recomputing"
    """Steps that had been finished before."""


NO_ROOM = frozenset({"Unschedulable", "SchedulingGated"})
"""The scheduler's words for a pod that has no node, or is not let in yet."""


@dataclass(frozen=True, slots=True)
class GoodputLedger:
    """Seconds by bucket, and what runs since when."""

    current: Bucket | None = None
    since: datetime | None = None
    seconds: Mapping[Bucket, float] = field(default_factory=lambda: MappingProxyType({}))

    def add(self, bucket: Bucket, seconds: float) -> GoodputLedger:
        """With more in one bucket."""
        total = round(self.seconds.get(bucket, 0.0) + max(0.0, seconds), 3)
        return replace(self, seconds=MappingProxyType({**self.seconds, bucket: total}))

    @property
    def active_seconds(self) -> float:
        """All seconds but those for which the user had suspended the job."""
        return sum(s for b, s in self.seconds.items() if b is not Bucket.SUSPENDED)

    @property
    def ratio(self) -> float | None:
        """Productive share of them."""
        return (
            round(self.seconds.get(Bucket.PRODUCTIVE, 0.0) / self.active_seconds, 4)
            if self.active_seconds > 0
            else None
        )


def switch_bucket(ledger: GoodputLedger, bucket: Bucket | None, now: datetime) -> GoodputLedger:
    """Close the running bucket and open another; unchanged when it is the same one."""
    if bucket is ledger.current:
        return ledger
    if ledger.current is not None and ledger.since is not None:
        ledger = ledger.add(ledger.current, (now - ledger.since).total_seconds())
    return replace(ledger, current=bucket, since=now if bucket is not None else None)


def detected(ledger: GoodputLedger, late: timedelta, now: datetime) -> GoodputLedger:
    """A failure was heard of `late` after it happened: that time was not spent on what was running."""
    if ledger.current is None or ledger.since is None or not late:
        return ledger
    late = min(late, now - ledger.since)
    closed = switch_bucket(ledger, Bucket.DETECTING, now - late)
    return switch_bucket(closed, Bucket.RECOVERING, now)


def stalled(ledger: GoodputLedger, before: Checkpoint | None, after: Checkpoint | None, now: datetime) -> GoodputLedger:
    """A commit says how long training has waited in its incarnation: what is new of that was not productive."""
    if after is None or (before is not None and (before.incarnation, before.step) == (after.incarnation, after.step)):
        return ledger  # the same commit, whose seconds the status has rounded
    known = before.stalled_seconds if before is not None and before.incarnation == after.incarnation else 0.0
    waited = max(0.0, after.stalled_seconds - known)
    if ledger.current is Bucket.PRODUCTIVE and ledger.since is not None:
        waited = min(waited, max(0.0, (now - ledger.since).total_seconds()))
        return replace(ledger, since=ledger.since + timedelta(seconds=waited)).add(Bucket.CHECKPOINT_STALL, waited)
    # The last save of who was told to end was never productive.
    if ledger.current is not None and ledger.since is not None:
        waited = max(0.0, waited - (now - ledger.since).total_seconds())
    productive = ledger.seconds.get(Bucket.PRODUCTIVE, 0.0)  # closed already: take it out again
    if not (waited := min(waited, productive)):
        return ledger
    seconds = {**ledger.seconds, Bucket.PRODUCTIVE: round(productive - waited, 3)}
    return replace(ledger, seconds=seconds).add(Bucket.CHECKPOINT_STALL, waited)


def bucket_of(spec: Spec, status: Status) -> Bucket | None:
    """What this status means for the clock; None when the job is over. A command is taken at its word: while it runs, it trains."""
    conditions = status.conditions
    if is_true(conditions, ConditionType.SUCCEEDED) or is_true(conditions, ConditionType.FAILED):
        return None
    suspended = find(conditions, ConditionType.SUSPENDED)
    if suspended is not None and suspended.reason in ("Suspended", "Suspending"):
        return Bucket.SUSPENDED
    running, ready = is_true(conditions, ConditionType.RUNNING), find(conditions, ConditionType.WORKERS_READY)
    if status.incarnation == 0 or (not running and ready is not None and ready.reason in NO_ROOM):
        return Bucket.QUEUED
    last = status.last_recovery
    if last is not None and last.incarnation < status.incarnation and last.recover_seconds is None:
        return (
            Bucket.RECOMPUTING if last.lost_steps else Bucket.RECOVERING
        )  # lost_steps is known once state is restored
    if not running or (spec.reports_steps and status.progress is None):
        return Bucket.STARTING
    if status.resized_at_step is not None and status.lost_steps:
        return Bucket.RECOMPUTING
    return Bucket.PRODUCTIVE
