"""Derives the condition Running, and says what a restart has restored or lost."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.messages import Restore
from disttrain_operator.core.conditions import (
    ConditionType,
    WarningType,
    find,
    is_true,
)
from disttrain_operator.core.diagnosis import first_step
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting import restore_check
from disttrain_operator.core.reporting.status import RESTORING, describe_recoveries, has_started_over, set_job_condition
from disttrain_operator.core.warnings import clear_warnings, find_warning, set_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group, program, progress
from disttrain_operator.core.workers.members import member_indices

STARTED_OVER = "StartedOver"


def update_running(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Set Running once every member has started its ranks. It stays True until the incarnation ends."""
    kind = ConditionType.RUNNING
    incarnation = status.incarnation
    current = find(status.conditions, kind)
    if current is not None and current.status == "True":
        if current.reason == RESTORING and not _is_restoring(observed, status):
            status = _set_running(observed, status, now)
        return status
    started = sum(
        group.is_active(pod, incarnation)
        or group.is_finished(pod, incarnation)
        or group.has_state(pod, incarnation, AgentState.FAILED)
        for pod in group.member_pods(observed).values()
    )
    if started < len(member_indices(observed.job)):
        if current is not None:
            return status
        message = "training has not started"
        return set_job_condition(observed, status, kind, False, "NotStarted", message, now)
    return replace(_set_running(observed, status, now), first_run=status.first_run or now)


def _set_running(observed: ObservedJob, status: Status, now: datetime) -> Status:
    workers = format_count(len(member_indices(observed.job)), "worker")
    if _is_restoring(observed, status):
        message = f"the program has started again on {workers}, and has not made a step yet"
        return set_job_condition(observed, status, ConditionType.RUNNING, True, RESTORING, message, now)
    message = f"training runs on {workers}{describe_recoveries(observed.job.spec, status)}"
    restore = progress.find_restore(observed)
    if restore is not None and restore.source == "script":  # Other restores have an event of their own.
        message += _describe_lost_steps(status, restore)
    if restore is not None and restore.kept and restore.source != "none":
        message += f". {restore.kept}"
    return set_job_condition(observed, status, ConditionType.RUNNING, True, "Running", message, now)


def _is_restoring(observed: ObservedJob, status: Status) -> bool:
    """Return whether a program that reports steps has made none since it was started again."""
    is_restarted = status.incarnation > 1 and (status.progress is not None or status.last_recovery is not None)
    is_expected = is_restarted and program.reports_steps(observed.job.spec, status)
    return is_expected and not first_step.has_trained(observed, status)


def update_restart_outcome(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn if a restarted program has started over."""
    kind = WarningType.RESTART
    last = status.last_recovery
    restore = progress.find_restore(observed)
    if restore is None or not is_true(status.conditions, ConditionType.RUNNING):
        return status
    if program.precedes_training(restore, status) or program.begins_next_training(restore, observed.job.status):
        return status
    lost_in_stop = status.lost_steps if observed.job.status.resized_at_step else None
    is_undecided = not has_started_over(status)
    lost_in_failure = last.lost_steps if is_undecided and last is not None and last.source == "none" else None
    if restore.source == "none" and (lost := lost_in_stop or lost_in_failure):
        message = _describe_start_over(observed, status, lost, restore)
        return set_warning(status, kind, STARTED_OVER, message, now)
    return status if restore.source == "none" else clear_warnings(status, kind)


def _describe_start_over(observed: ObservedJob, status: Status, lost: int, restore: Restore) -> str:
    spec = observed.job.spec
    if observed.job.status.resized_at_step:
        is_lower_bound = progress.find_previous_step(observed) < lost
    else:
        is_lower_bound = status.last_recovery is not None and status.last_recovery.step_is_lower_bound
    subject = f"training call {restore.call} of the program" if restore.call > 1 else "the program"
    if status.torchrun_fallback is not None:
        fix = f"Its restores were given up, and it has loaded no save of its own. {restore.kept}".rstrip(". ")
    elif status.rollbacks and status.rollbacks[-1].incarnation == status.incarnation - 1:
        fix = f"Its saved states lack {status.rollbacks[-1].cause}"
    elif not spec.has_storage:
        fix = "Set spec.checkpoint.volume or spec.checkpoint.remote to give it a place for checkpoints"
    elif restore.kept:
        fix = (
            f"It did not load what it had saved, so check whether its command needs an option for that. {restore.kept}"
        )
    elif restore.skipped:
        fix = f"It skipped {restore.skipped[0]}"
    elif program.is_managed(spec, status):
        fix = "No valid checkpoint had been saved yet"
    else:
        fix = "It had not saved anything yet"
    return (
        f"{subject} started over from step 0, which loses {'at least ' if is_lower_bound else ''}"
        f"{format_count(lost, 'step')}. {fix}{suggest_resume_loops(observed, status, 'To resume without a change')}"
    )


def suggest_resume_loops(observed: ObservedJob, status: Status, purpose: str) -> str:
    """Return a sentence to append that names `spec.recovery.resumeLoops`, or nothing if that would not help."""
    run = observed.job.run
    is_script = status.instrumentation is not None and status.instrumentation.integration == "Script"
    is_script = is_script and status.torchrun_fallback is None
    if not is_script or run.resume_loops or run.instrumentation != InstrumentationLevel.FULL:
        return ""
    return f". {purpose}, use --resume-loops or spec.recovery.resumeLoops"


def update_restore_source(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Compare what the ranks have restored with the committed checkpoint, and warn if they differ."""
    restore = progress.find_restore(observed)
    if restore is None:
        return status
    kind = WarningType.RESTORE
    current = find_warning(status, kind)
    # All later states derive from one that could not be verified, until training starts over.
    is_inherited = current is not None and current.reason in ("DigestMismatch", "ResumeNotVerified")
    recorded = observed.job.status.checkpoint
    if recorded and any(
        r.incarnation >= recorded.incarnation and r.first_step <= recorded.step for r in status.rollbacks
    ):
        recorded = None  # The ranks were told to skip it, so it is not missing.
    result = restore_check.check_restore(status.incarnation, restore, recorded)
    if result is None:
        return clear_warnings(status, kind) if is_inherited and _is_clean_start(restore) else status
    is_expected, reason, message = result
    if reason == "CommittedMissing" and status.is_uploaded is False:
        message += ", because its pod ended before the upload"
    message += _describe_lost_steps(status, restore)
    if not is_expected:
        return set_warning(replace(status, restore_reason=None, restore_message=None), kind, reason, message, now)
    status = replace(status, restore_reason=reason, restore_message=message)
    return status if is_inherited and not _is_clean_start(restore) else clear_warnings(status, kind)


def _is_clean_start(restore: Restore) -> bool:
    """Return whether the first training of the command starts from step 0. A later one may use an earlier result."""
    is_first = restore.call <= 1 and (restore.training is None or not any(restore.training.position))
    return restore.source == "none" and is_first


def _describe_lost_steps(status: Status, restore: Restore) -> str:
    """Return a clause to append with the steps that the failure before this restore has lost, if there are any."""
    last = status.last_recovery
    if last is None or not last.lost_steps or (last.restored_step, last.source) != (restore.step, restore.source):
        return ""
    bound = "at least " if last.step_is_lower_bound else ""
    return f"; the failure lost {bound}{format_count(last.lost_steps, 'step')}, which training repeats"
