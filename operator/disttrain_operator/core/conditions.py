"""The job's condition types, and functions that read and update a tuple of conditions.

This is the counterpart of `meta.SetStatusCondition` in apimachinery. `status` decides which conditions a job has.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

MAX_MESSAGE_LENGTH = 4096
"""Enough for a sentence and the last line of a traceback. The API server allows 32768 characters."""


class ConditionType(StrEnum):
    """The condition types, in the order in which the status lists them."""

    ADMITTED = "Admitted"
    WORKERS_READY = "WorkersReady"
    STANDBY_READY = "StandbyReady"
    """Present only if the job requests standbys."""
    NODES_HEALTHY = "NodesHealthy"
    """Present, and False, only while a worker is on a node that has a configured condition or taint."""
    SAME_IMAGE = "SameImage"
    """Present, and False, only once workers have run different digests of the job's image."""
    PREFLIGHT_PASSED = "PreflightPassed"
    """Present only with `spec.preflight`."""
    RUNNING = "Running"
    RESTARTING = "Restarting"
    CHECKPOINTED = "Checkpointed"
    REMOTE_COPIED = "RemoteCopied"
    """Present only if checkpoints are copied to remote storage."""
    FILES_CONSISTENT = "FilesConsistent"
    """Present, and False, only once the lack of a shared directory can have changed the result."""
    RECOVERABLE = "Recoverable"
    """Present only once the ranks have tested whether a recovery would restore their state."""
    RESTORE_SOURCE_VALID = "RestoreSourceValid"
    """About the files or ranks from which the state was taken. It says nothing about what was loaded from them."""
    RECOVERY_EXACT = "RecoveryExact"
    """Present only after a recovery or a resume."""
    STUCK = "Stuck"
    """Present only if an unchanged script has stopped making steps at some point."""
    STRAGGLER = "Straggler"
    LEARNING = "Learning"
    """Present only if the parameters have stopped changing or were not finite at some point."""
    SUSPENDED = "Suspended"
    SUCCEEDED = "Succeeded"
    FAILED = "Failed"
    KSTATUS_RECONCILING = "Reconciling"
    """Present, and True, until the job has finished. Without it, Helm and Flux take the job for ready."""
    KSTATUS_STALLED = "Stalled"
    """Present, and True, once the job has failed. It is the only way to tell Helm and Flux of a failure."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """A metav1.Condition. `since` is its lastTransitionTime."""

    type: ConditionType
    status: str
    reason: str
    message: str
    since: datetime
    observed_generation: int


Conditions = tuple[Condition, ...]


def find(conditions: Conditions, kind: ConditionType) -> Condition | None:
    """Return the condition of the given type, or None."""
    return next((c for c in conditions if c.type == kind), None)


def is_true(conditions: Conditions, kind: ConditionType) -> bool:
    """Return whether the condition is present and True."""
    condition = find(conditions, kind)
    return condition is not None and condition.status == "True"


def set_condition(
    conditions: Conditions,
    kind: ConditionType,
    value: bool | None,
    reason: str,
    message: str,
    *,
    generation: int,
    now: datetime,
) -> Conditions:
    """Add or replace a condition, with None for Unknown. Its transition time changes only if its status changes."""
    status = "Unknown" if value is None else str(value)
    old = find(conditions, kind)
    new = Condition(
        type=kind,
        status=status,
        reason=reason,
        message=message[:MAX_MESSAGE_LENGTH],
        since=old.since if old is not None and old.status == status else now,
        observed_generation=generation,
    )
    by_type = {c.type: c for c in conditions} | {kind: new}
    return tuple(by_type[t] for t in ConditionType if t in by_type)


def remove_condition(conditions: Conditions, *kinds: ConditionType) -> Conditions:
    """Return the conditions without those of the given types."""
    return tuple(c for c in conditions if c.type not in kinds)
