"""Updates all observed conditions, and summarizes them in Degraded and in the job's one-word state.

`plan` calls `update_conditions` for the conditions that describe pods and reports. Conditions that record a decision,
such as Suspended or Failed, are set where the decision is made. The state and the events are computed from the
conditions, so the same reason appears in `kubectl get`, `kubectl describe`, the log and the CLI.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.conditions import (
    RESTART_REASONS,
    UPDATING,
    UPLOAD_BLOCKED,
    WAITING_FOR_FIX,
    Condition,
    ConditionType,
    WarningType,
    find,
    is_true,
    remove_condition,
)
from disttrain_operator.core.diagnosis import volume_hang
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting.checkpoints import (
    update_checkpointed,
    update_files_consistent,
    update_handover,
    update_remote_copied,
)
from disttrain_operator.core.reporting.readiness import (
    update_fixed_size,
    update_nodes_healthy,
    update_same_image,
    update_standby_ready,
    update_workers_ready,
)
from disttrain_operator.core.reporting.running import update_restart_outcome, update_restore_source, update_running
from disttrain_operator.core.reporting.status import (
    CHECKPOINT_RISKS,
    KSTATUS_TYPES,
    NON_FINITE_WEIGHTS,
    RESTORING,
    ROUTINE_REASONS,
    STATE_NOT_CARRIED,
    STATUS_STALE,
    SUSPEND_REASONS,
    has_non_finite_weights,
    is_stale,
    set_job_condition,
)
from disttrain_operator.core.reporting.training_health import (
    update_learning,
    update_loss_spike,
    update_replicas,
    update_straggler,
    update_stuck,
)
from disttrain_operator.core.warnings import clear_warnings, find_warning
from disttrain_operator.core.workers import group, input_bound

_OUTCOMES = frozenset({"Succeeded", "Failed"})


def update_conditions(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Update all conditions and warnings that follow from the observed pods and reports."""
    status = update_workers_ready(observed, status, now)
    status = update_standby_ready(observed, status, now)
    status = update_fixed_size(observed, status, now)
    status = update_nodes_healthy(observed, status, now)
    status = update_same_image(observed, status, now)
    status = update_running(observed, status, now)
    status = update_restart_outcome(observed, status, now)
    status = update_handover(observed, status, now)
    status = update_checkpointed(observed, status, now)
    status = update_remote_copied(observed, status, now)
    status = update_files_consistent(observed, status, now)
    status = update_restore_source(observed, status, now)
    status = update_loss_spike(observed, status, now)
    status = volume_hang.update_warning(observed, status, now)
    status = update_stuck(observed, status, now)
    status = update_straggler(observed, status, now)
    status = input_bound.update_warning(observed, status, now)
    status = update_replicas(observed, status, now)
    return update_learning(observed, status, now)


def update_summary(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Summarize the status in the state, in Degraded, and in the one condition that kstatus needs, if any."""
    status = _update_degraded(observed, _clear_ended_warnings(status), now)
    state = compute_state(status)
    failed = find(status.conditions, ConditionType.FAILED)
    kind = None
    if failed is not None and failed.status == "True":
        kind = ConditionType.KSTATUS_STALLED
        status = set_job_condition(observed, status, kind, True, failed.reason, failed.message, now)
    elif state not in _OUTCOMES:
        kind = ConditionType.KSTATUS_RECONCILING
        status = set_job_condition(observed, status, kind, True, state, f"the job has not finished ({state})", now)
    return replace(status, state=state, conditions=remove_condition(status.conditions, *KSTATUS_TYPES - {kind}))


def _clear_ended_warnings(status: Status) -> Status:
    """Remove the warnings about ranks and pods that are gone. Warnings that can have changed the result stay."""
    if not is_true(status.conditions, ConditionType.RUNNING):
        status = clear_warnings(status, WarningType.STUCK)
        if not is_true(status.conditions, ConditionType.SUCCEEDED):  # It explains why the job took so long.
            status = clear_warnings(status, WarningType.STRAGGLER, WarningType.INPUT)
    if status.completion_time is not None or is_true(status.conditions, ConditionType.SUSPENDED):
        status = clear_warnings(status, WarningType.VOLUME)
    if status.completion_time is None:
        return status
    if (saving := find_warning(status, WarningType.CHECKPOINT)) is not None and saving.reason in CHECKPOINT_RISKS:
        status = clear_warnings(status, WarningType.CHECKPOINT)
    return clear_warnings(status, WarningType.NODE, WarningType.STANDBY, WarningType.PREFLIGHT)


def _update_degraded(observed: ObservedJob, status: Status, now: datetime) -> Status:
    reasons = [warning.reason for warning in status.warnings]
    sources = [f"status.warnings: {', '.join(reasons)}"] if reasons else []
    recoverable = find(status.conditions, ConditionType.RECOVERABLE)
    # An unprotected program may resume by itself. After the end, no recovery can lose state any more.
    if recoverable is not None and recoverable.reason == STATE_NOT_CARRIED and status.completion_time is None:
        reasons.insert(0, recoverable.reason)
        sources.insert(0, f"the condition {ConditionType.RECOVERABLE}")
    exact = find(status.conditions, ConditionType.RECOVERY_EXACT)
    if exact is not None and exact.status == "False":
        reasons.insert(0, exact.reason)
        sources.insert(0, f"the condition {ConditionType.RECOVERY_EXACT}")
    if not reasons:
        return replace(status, conditions=remove_condition(status.conditions, ConditionType.DEGRADED))
    message = f"see {' and '.join(sources)}"
    return set_job_condition(observed, status, ConditionType.DEGRADED, True, reasons[0], message, now)


def compute_state(status: Status) -> str:
    """Summarize the conditions in one word. It is Succeeded or Failed exactly if that condition is True."""
    if is_true(status.conditions, ConditionType.FAILED):
        return "Failed"
    if is_true(status.conditions, ConditionType.SUCCEEDED):
        return "Succeeded"
    suspended = find(status.conditions, ConditionType.SUSPENDED)
    if suspended is not None and suspended.reason in SUSPEND_REASONS:
        return suspended.reason
    admitted = find(status.conditions, ConditionType.ADMITTED)
    if admitted is not None and admitted.status == "False":
        return admitted.reason
    running = find(status.conditions, ConditionType.RUNNING)
    if running is not None and running.status == "True":
        return _compute_running_state(status, running)
    if status.hold is not None:
        return WAITING_FOR_FIX
    if group.is_resizing(status):
        return "Resizing"
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    # The reason can come from a kubelet or a scheduler, and must not look like an outcome.
    if ready is not None and ready.status == "False" and ready.reason not in {*ROUTINE_REASONS, *_OUTCOMES, "Stopped"}:
        return ready.reason
    if running is not None and running.reason == UPDATING:
        return UPDATING
    return "Restarting" if running is not None and running.reason in RESTART_REASONS else "Starting"


def _compute_running_state(status: Status, running: Condition) -> str:
    if is_stale(status):
        return STATUS_STALE
    if find_warning(status, WarningType.STUCK):
        return "Stuck"
    if running.reason == RESTORING:
        if status.revision is not None and status.revision.is_pending:
            return UPDATING
        last = status.last_recovery
        return "Restarting" if last is not None and last.recover_seconds is None else "Starting"
    return NON_FINITE_WEIGHTS if has_non_finite_weights(status) else "Running"


def find_failure_reason(status: Status) -> str | None:
    """Return the reason with which the job has failed, or will fail unless it is fixed."""
    if (failed := find(status.conditions, ConditionType.FAILED)) is not None and failed.status == "True":
        return failed.reason
    return status.hold.reason if status.hold is not None else None


def list_problems(status: Status) -> list[str]:
    """Return why the job has failed or waits for a fix, if it does, and then the problems of its result."""
    reasons = [UPLOAD_BLOCKED] if status.state == UPLOAD_BLOCKED else []
    if (reason := find_failure_reason(status)) is not None:
        reasons.append(reason)
        # A reason such as BudgetExhausted does not say what went wrong.
        if (last := status.last_recovery) is not None and last.incarnation == status.last_started:
            reasons.append(last.failure_class)
    return list(dict.fromkeys((*reasons, *list_result_problems(status))))


def list_result_problems(status: Status) -> list[str]:
    """Return why the job's model may be wrong even if it succeeds. This needs no pod and no report."""
    exact = find(status.conditions, ConditionType.RECOVERY_EXACT)
    problems = [NON_FINITE_WEIGHTS] if has_non_finite_weights(status) else []
    return [*problems, "InexactRecovery"] if exact is not None and exact.status == "False" else problems
