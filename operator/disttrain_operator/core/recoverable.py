"""Computes the Recoverable condition from the ranks' test of whether a recovery would restore their state.

`plan` calls `update_recoverable` after every decision, so a result that arrives with a failure is recorded too. The
condition is the only record of the latest result. It stays as it is while no rank has a result, as during a restart,
after a restart of the operator and after the end of the job. A program that the runtime cannot restore gets
Unknown at its first step, with the option that protects it, because it may still resume with its own code.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.messages import merge_not_recoverable
from disttrain_operator.core import program
from disttrain_operator.core.conditions import ConditionType, find, remove_condition
from disttrain_operator.core.members import list_current_reports
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.status import STATE_NOT_CARRIED, set_job_condition

NOT_PROTECTED = "NotProtected"


def update_recoverable(snapshot: ObservedJob, status: Status, now: datetime) -> Status:
    """Return the status with the condition that follows from the reports of the current incarnation."""
    kind = ConditionType.RECOVERABLE
    losses = merge_not_recoverable(filter(None, (r.instrumentation for r in list_current_reports(snapshot))))
    if not losses and (fix := _suggest_protection(snapshot, status)):
        message = f"a failure starts training over, unless the program saves and loads its own checkpoints. {fix}"
        return set_job_condition(snapshot, status, kind, None, NOT_PROTECTED, message, now)
    known = find(status.conditions, kind)
    if known is not None and known.reason == NOT_PROTECTED and program.has_state_source(snapshot.job.spec, status):
        status = replace(status, conditions=remove_condition(status.conditions, kind))
    if losses is None:
        return status
    if losses:
        # The count comes first, because the CLI recognizes a repeated message by its beginning.
        count = f" for {len(losses)} reasons" if len(losses) > 1 else ""
        message = f"a recovery would be incomplete{count}: {'; '.join(losses)}"
        return set_job_condition(snapshot, status, kind, False, STATE_NOT_CARRIED, message, now)
    if not program.has_state_source(snapshot.job.spec, status):  # The test has passed, but the job would start over.
        return replace(status, conditions=remove_condition(status.conditions, kind))
    message = "the training state that was found has passed a test of saving and loading"
    return set_job_condition(snapshot, status, kind, True, "StateTested", message, now)


def _suggest_protection(snapshot: ObservedJob, status: Status) -> str:
    """Return the option that protects a program that trains without protection, or else an empty string."""
    job, attached = snapshot.job, status.instrumentation
    if status.progress is None or attached is None or program.has_state_source(job.spec, status):
        return ""
    if attached.integration != "Script":
        return "" if job.spec.has_storage else "To protect it, set spec.checkpoint.volume or spec.checkpoint.remote"
    # With `resumeLoops`, the ranks say why they have not resumed the loop.
    can_help = job.run.instrumentation == InstrumentationLevel.FULL and not job.run.resume_loops
    return "To protect it, use --resume-loops or spec.recovery.resumeLoops" if can_help else ""
