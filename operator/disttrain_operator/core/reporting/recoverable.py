"""Computes the Recoverable condition from the ranks' test of whether a recovery would restore their state.

`plan` calls `update_recoverable` after every decision, so a result that arrives with a failure is recorded too. The
condition is the only record of the latest result. It stays as it is while no rank has a result, as during a restart,
after a restart of the operator and after the end of the job. A program that trains without protection gets
False with the reason NotProtected. That is only information, because the program may still resume with its own code.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.messages import Instrumentation, merge_not_recoverable
from disttrain_operator.core.conditions import ConditionType, find, remove_condition
from disttrain_operator.core.diagnosis import source
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting.status import STATE_NOT_CARRIED, set_job_condition
from disttrain_operator.core.workers import program
from disttrain_operator.core.workers.members import list_current_reports

NOT_PROTECTED = "NotProtected"
_CONSEQUENCE = (
    "a failure starts training over unless the program resumes by itself. Its own checkpoints still work as they do "
    "under torchrun"
)


def update_recoverable(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Return the status with the condition that follows from the reports of the current incarnation."""
    kind = ConditionType.RECOVERABLE
    if status.torchrun_fallback is not None:
        return set_job_condition(observed, status, kind, False, NOT_PROTECTED, source.UNPROTECTED_MESSAGE, now)
    reported = [report.instrumentation for report in list_current_reports(observed) if report.instrumentation]
    losses = merge_not_recoverable(reported)
    if not losses and (message := _describe_missing_protection(observed, status, reported)):
        return set_job_condition(observed, status, kind, False, NOT_PROTECTED, message, now)
    has_session = any(attached.integration != "Script" for attached in reported)
    if is_unprotected(status) and has_session:
        status = replace(status, conditions=remove_condition(status.conditions, kind))
    if losses is None:
        return status
    if losses:
        # The count comes first, because the CLI recognizes a repeated message by its beginning.
        count = f" for {len(losses)} reasons" if len(losses) > 1 else ""
        message = f"a recovery would be incomplete{count}: {'; '.join(losses)}"
        return set_job_condition(observed, status, kind, False, STATE_NOT_CARRIED, message, now)
    if not program.has_state_source(observed.job.spec, status):  # The test has passed, but the job would start over.
        return replace(status, conditions=remove_condition(status.conditions, kind))
    message = "the training state that was found has passed a test of saving and loading"
    return set_job_condition(observed, status, kind, True, "StateTested", message, now)


def is_unprotected(status: Status) -> bool:
    """Return whether the runtime kept no state of the program's latest training."""
    known = find(status.conditions, ConditionType.RECOVERABLE)
    return known is not None and known.reason == NOT_PROTECTED


def _describe_missing_protection(observed: ObservedJob, status: Status, reported: list[Instrumentation]) -> str:
    """Return why the program trains without protection and how to protect it, or else an empty string."""
    job, attached = observed.job, status.instrumentation
    if any(each.is_unprotected for each in reported):
        fix = "put its loop inside disttrain_runtime.protect()"
        if job.run.instrumentation == InstrumentationLevel.FULL and not job.run.resume_loops:
            fix += ", or use --resume-loops (spec.recovery.resumeLoops)"
        return f"the program trains outside any protected loop, so {_CONSEQUENCE}. To protect it, {fix}"
    has_session = attached is not None and attached.integration != "Script" and status.progress is not None
    if has_session and not job.spec.has_storage and not program.has_state_source(job.spec, status):
        fix = "set spec.checkpoint.volume or spec.checkpoint.remote"
        return f"the job has neither snapshots nor storage, so {_CONSEQUENCE}. To protect it, {fix}"
    return ""
