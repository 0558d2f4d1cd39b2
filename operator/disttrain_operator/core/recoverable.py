"""Computes the Recoverable condition from the ranks' test of whether a recovery would restore their state.

`plan` calls `update_recoverable` after every decision, so a result that arrives with a failure is recorded too. The
condition is the only record of the latest result. It stays as it is while no rank has a result, as during a restart,
after a restart of the operator and after the end of the job. It is absent for a program that is never tested.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.messages import merge_not_recoverable
from disttrain_operator.core import program
from disttrain_operator.core.conditions import ConditionType, remove_condition
from disttrain_operator.core.members import list_current_reports
from disttrain_operator.core.model import JobSnapshot, Status
from disttrain_operator.core.status import set_job_condition


def update_recoverable(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Return the status with the condition that follows from the reports of the current incarnation."""
    kind = ConditionType.RECOVERABLE
    losses = merge_not_recoverable(filter(None, (r.instrumentation for r in list_current_reports(snapshot))))
    if losses is None:
        return status
    if losses:
        # The count comes first, because the CLI recognizes a repeated message by its beginning.
        count = f" for {len(losses)} reasons" if len(losses) > 1 else ""
        message = f"a recovery would be incomplete{count}: {'; '.join(losses)}"
        return set_job_condition(snapshot, status, kind, False, "StateNotCarried", message, now)
    if not program.has_state_source(snapshot.job.spec, status):  # The test has passed, but the job would start over.
        return replace(status, conditions=remove_condition(status.conditions, kind))
    message = "the training state that was found has passed a test of saving and loading"
    return set_job_condition(snapshot, status, kind, True, "StateTested", message, now)
