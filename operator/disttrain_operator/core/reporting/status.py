"""Sets a job's conditions, and defines the reasons and the questions about a status that several modules share."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.conditions import (
    ConditionType,
    WarningType,
    find,
    set_condition,
)
from disttrain_operator.core.model import ObservedJob, Spec, Status
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import program
from disttrain_operator.core.workers.members import list_current_reports, member_indices

CHECKS_PENDING = "ChecksPending"
NO_REPEATED_STEPS = "NoRepeatedSteps"
PREFLIGHT_RUNNING = "PreflightRunning"
PREFLIGHT_PASSED = "PreflightPassed"
RESTORING = "Restoring"
STEPS_CLOSE = "StepsClose"
STATE_NOT_CARRIED = "StateNotCarried"
STATUS_STALE = "StatusStale"
NON_FINITE_WEIGHTS = "NonFiniteWeights"
REPLICA_DAMAGED = "ReplicaDamaged"
KSTATUS_TYPES = frozenset({ConditionType.KSTATUS_RECONCILING, ConditionType.KSTATUS_STALLED})
CHECKPOINT_RISKS = frozenset({"ClaimTooSmall", "GracePeriodTooShort"})
"""The reasons of Checkpoint warnings that are about future saves."""
ROUTINE_REASONS = frozenset({"Starting", "WaitingForWorkers", "NotStarted", "WorkersReady", "Finished", "Stopping"})
"""Reasons of normal operation, which become neither an event nor the job's state."""
REASONS_WITHOUT_EVENT = ROUTINE_REASONS | {
    "WaitingForVolume",
    "Preparing",
    "StateTested",
    "ChecksPassed",
    RESTORING,
    CHECKS_PENDING,
    NO_REPEATED_STEPS,
    STEPS_CLOSE,
}
SUSPEND_REASONS = frozenset({"Suspended", "Suspending"})
"""Several conditions take these reasons, but only the Suspended condition causes an event."""


def set_job_condition(
    observed: ObservedJob,
    status: Status,
    kind: ConditionType,
    value: bool | None,
    reason: str,
    message: str,
    now: datetime,
) -> Status:
    """Return the status with one condition set for the job's current generation."""
    generation = observed.job.generation
    conditions = set_condition(status.conditions, kind, value, reason, message, generation=generation, now=now)
    return replace(status, conditions=conditions)


def is_stale(status: Status) -> bool:
    """Return whether WorkersReady says that the reports of the agents are out of date."""
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    return ready is not None and ready.reason == STATUS_STALE


def has_non_finite_weights(status: Status) -> bool:
    """Return whether a script's weights were NaN when they were last checked."""
    learning = find_warning(status, WarningType.LEARNING)
    return learning is not None and learning.reason == NON_FINITE_WEIGHTS


def has_started_over(status: Status) -> bool:
    """Return whether the program lost all its steps when it was last restarted."""
    return find_warning(status, WarningType.RESTART) is not None


def describe_recoveries(spec: Spec, status: Status) -> str:
    """Return " after 2 recoveries", or nothing. They are restarts unless the program is known to have resumed."""
    last = status.last_recovery
    has_recovered = last is None or last.source is not None or program.is_managed(spec, status)
    nouns = ("recovery", "recoveries") if has_recovered and not has_started_over(status) else ("restart", "restarts")
    return f" after {format_count(status.recoveries, *nouns)}" if status.recoveries else ""


def has_all_findings(observed: ObservedJob) -> bool:
    """Return whether all members have reported. A pod with a finding may have been removed, or be disconnected."""
    return len(list_current_reports(observed)) >= len(member_indices(observed.job))
