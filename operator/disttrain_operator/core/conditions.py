"""The job's condition and warning types, and functions that read and update a tuple of conditions.

This is the counterpart of `meta.SetStatusCondition` in apimachinery. `status` decides which conditions a job has.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

MAX_MESSAGE_LENGTH = 4096
"""Enough for a sentence and the last line of a traceback. The API server allows 32768 characters."""

RESTART_REASONS = frozenset({"Restarting", "GracefulRestart"})
"""The reasons of Running from a failure until the ranks have started again."""
WAITING_FOR_FIX = "WaitingForFix"
"""The reason of Running, and the state, while a job that would have failed waits for an update."""
UPDATING = "Updating"
"""The reason of Running, and the state, from an update until the ranks have started again."""
_PROBLEM_REASONS = frozenset({"MayHaveStartedOver"})
"""These reasons are problems although their condition is not False."""
PREPARING = "Preparing"
UPLOADING, UPLOAD_BLOCKED = "Uploading", "UploadBlocked"
"""The reasons of WorkersReady, and the states, of a job whose program has finished and whose outputs are not stored."""
_ORDINARY_WAITS = frozenset(
    {"Queued", "WaitingForWorkers", "WaitingForVolume", PREPARING, UPLOADING, "Stopped", "Suspended", "Finished"}
)


class ConditionType(StrEnum):
    """The condition types, in the order in which the status lists them."""

    ADMITTED = "Admitted"
    WORKERS_READY = "WorkersReady"
    RUNNING = "Running"
    """True once all members have started their ranks, which may still be restoring their state."""
    DEGRADED = "Degraded"
    """Present, and True, while the job has a warning, or a recovery has lost state or would lose some."""
    RECOVERABLE = "Recoverable"
    """Present only once the ranks have tested whether a recovery would restore their state."""
    RECOVERY_EXACT = "RecoveryExact"
    """Present only after a recovery or a resume."""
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


class WarningType(StrEnum):
    """The subject of a warning, with the most serious first."""

    LEARNING = "Learning"
    REPLICAS = "Replicas"
    VOLUME = "Volume"
    STUCK = "Stuck"
    FILES = "Files"
    IMAGE = "Image"
    SOURCE = "Source"
    RESTART = "Restart"
    RESTORE = "Restore"
    """The files from which the state was taken. RecoveryExact covers the state that was loaded from them."""
    CHECKPOINT = "Checkpoint"
    SNAPSHOT = "Snapshot"
    REMOTE_COPY = "RemoteCopy"
    LOSS = "Loss"
    NODE = "Node"
    PREFLIGHT = "Preflight"
    STRAGGLER = "Straggler"
    INPUT = "Input"
    STANDBY = "Standby"
    ELASTIC = "Elastic"
    QUEUE = "Queue"
    STRATEGY = "Strategy"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobWarning:
    """An entry of `status.warnings`."""

    type: WarningType
    reason: str
    message: str
    since: datetime
    factor: float | None = None
    """How many times as long a straggler takes for a step as its peers."""


def is_problem(kind: str, status: str, reason: str) -> bool:
    """Return whether a condition reports a problem. The events, the CLI and the dashboard share this rule."""
    match kind:
        case ConditionType.FAILED:
            return status == "True"
        case ConditionType.RUNNING:
            return reason in RESTART_REASONS or reason == WAITING_FOR_FIX
        case ConditionType.SUSPENDED | ConditionType.SUCCEEDED:
            return False
        case _:
            return (status == "False" and reason not in _ORDINARY_WAITS) or reason in _PROBLEM_REASONS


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
    """Return the conditions that have none of the given types."""
    return tuple(c for c in conditions if c.type not in kinds)
