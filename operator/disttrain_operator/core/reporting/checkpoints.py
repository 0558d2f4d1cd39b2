"""Derives the conditions that describe a job's checkpoints, their remote copies and its other files."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.messages import (
    LOST_OUTPUT_REASONS,
    RESULT_NOT_STORED,
)
from disttrain_operator.core import admission
from disttrain_operator.core.conditions import (
    ConditionType,
    WarningType,
    is_true,
)
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting.running import suggest_resume_loops
from disttrain_operator.core.reporting.status import CHECKPOINT_RISKS, has_all_findings
from disttrain_operator.core.warnings import clear_warnings, find_warning, set_warning
from disttrain_operator.core.workers import program, progress
from disttrain_operator.core.workers.members import find_remote_copy, list_current_reports


def update_checkpointed(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn about a save that has failed, or about checkpoint settings that cannot be applied."""
    spec = observed.job.spec
    problem = progress.find_checkpoint_problem(observed)
    known = find_warning(status, WarningType.CHECKPOINT)
    if known is not None and known.reason == RESULT_NOT_STORED and not has_all_findings(observed):
        return status
    if problem is not None and problem.reason == RESULT_NOT_STORED:
        return set_warning(status, WarningType.CHECKPOINT, problem.reason, problem.message, now)
    has_trained = status.progress is not None or bool(status.finished)  # Before that, an integration may still attach.
    if spec.checkpoint_settings and has_trained and not program.is_managed(spec, status):
        fields = ", ".join(f"spec.checkpoint.{name}" for name in spec.checkpoint_settings)
        message = f"the program saves and loads its own checkpoints, so {fields} cannot be applied"
        message += suggest_resume_loops(observed, status, "To have them applied")
        return set_warning(status, WarningType.CHECKPOINT, "NotManaged", message, now)
    if not observed.job.spec.has_storage or problem is None:
        return update_committed(observed, status, now)
    message = f"step {problem.step} could not be saved, but training continues: {problem.message}"
    return set_warning(status, WarningType.CHECKPOINT, problem.reason, message, now)


def update_committed(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Update the Checkpoint warning if a checkpoint is committed and no problem is reported.

    Only a newer commit clears an earlier problem, because a new incarnation may simply not have tried to save yet.
    """
    kind = WarningType.CHECKPOINT
    if not observed.job.spec.has_storage or status.checkpoint is None or progress.find_checkpoint_problem(observed):
        return status
    current = find_warning(status, kind)
    if (
        current is not None
        and current.reason not in CHECKPOINT_RISKS
        and not progress.has_new_checkpoint(observed, status)
    ):
        return status
    if warning := admission.check_claim_size(observed, status.checkpoint):
        return set_warning(status, kind, "ClaimTooSmall", warning, now)
    is_same_spec = observed.job.status.observed_generation == observed.job.generation
    if current is not None and current.reason == "GracePeriodTooShort" and is_same_spec:
        return status  # Save times vary, and each change would be another event.
    grace = observed.job.spec.grace_seconds
    hands_over = len(status.members) > 1 and program.takes_snapshots(status.instrumentation)
    hands_over = hands_over and find_warning(status, WarningType.SNAPSHOT) is None
    if warning := admission.check_grace_period(grace, status.checkpoint, status.progress, hands_over=hands_over):
        return set_warning(status, kind, "GracePeriodTooShort", warning, now)
    return clear_warnings(status, kind)


def update_handover(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn if the grace period is too short for a pod to hand its snapshot to another one."""
    kind = WarningType.SNAPSHOT
    if status.snapshot is None or len(status.members) <= 1:
        return clear_warnings(status, kind)
    if (warning := admission.check_handover(observed.job.spec.grace_seconds, status.snapshot)) is None:
        return clear_warnings(status, kind)
    if find_warning(status, kind) is not None and observed.job.status.observed_generation == observed.job.generation:
        return status  # Transfer times vary, and each change would be another write.
    checkpoint = find_warning(status, WarningType.CHECKPOINT)
    if checkpoint is not None and checkpoint.reason == "GracePeriodTooShort":
        status = clear_warnings(status, WarningType.CHECKPOINT)  # It returns without its promise about drains.
    return set_warning(status, kind, "GracePeriodTooShort", warning, now)


def update_remote_copied(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Record the latest remote copy, or warn that it has failed."""
    kind = WarningType.REMOTE_COPY
    copy = find_remote_copy(observed)
    current = find_warning(status, kind)
    is_remote_only = observed.job.spec.is_remote_only
    if is_remote_only and current is not None and not (copy and copy.reason):
        if not progress.has_all_reports(observed):  # Any pod may have had the problem.
            return status
        if copy is None and is_true(status.conditions, ConditionType.RUNNING):
            return clear_warnings(replace(status, remote_recovery_time=now), kind)
    if copy is None:
        return status
    if copy.reason:
        problem = f"step {copy.step} is not yet copied" if copy.step else "the start had to wait for the store"
        if is_remote_only and not copy.step:
            problem = "the files of a pod are not synchronized with the bucket"
        message = f"{problem}: {copy.message}"
        return set_warning(status, kind, copy.reason, message, now)
    message = f"step {copy.step} is at {copy.url} as {copy.digest[:19]}…, read back and verified"
    status = replace(status, remote_copy=message)
    if copy.message:
        return set_warning(status, kind, "RemoteNotDeleted", f"{message}, but {copy.message}", now)
    return clear_warnings(replace(status, remote_recovery_time=now), kind) if current is not None else status


def update_files_consistent(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn if the files of pods without a shared volume differ from what a volume would have."""
    warnings = [report.file_warning for report in list_current_reports(observed) if report.file_warning is not None]
    kind = WarningType.FILES
    known = find_warning(status, kind)
    if not warnings or (known is not None and known.reason in LOST_OUTPUT_REASONS):
        return status
    # The pod that finishes last knows the most.
    warning = max(warnings, key=lambda warning: (warning.reason in LOST_OUTPUT_REASONS, len(warning.message)))
    return set_warning(status, kind, warning.reason, warning.message, now)
