"""Lets a job wait without pods, for example in a queue or after it could not get all of them.

The job waits while its Admitted condition is False, and that condition says why. The ranks save and the pods are
deleted as for `spec.suspend`. `finish.resume` then starts the next incarnation without charging the failure budget.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core import admission, timing
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.workers import progress


def is_waiting(status: Status) -> bool:
    """Return whether a job that has started has given up its pods or is doing so."""
    admitted = find(status.conditions, ConditionType.ADMITTED)
    return status.incarnation > 0 and admitted is not None and admitted.status == "False"


def wait(observed: ObservedJob, status: Status, reason: str, message: str, now: datetime) -> Plan:
    """Record why the job waits and, once that is stored, delete its pods.

    One call is enough: `plan` continues with `resume_when_due` until the pods are gone and `status.restart_after` has
    passed. To wait for longer, call this function in every pass. The job's deadlines keep running unless
    `status.start_time` is cleared.

    Args:
        observed: The observed state.
        status: The status to start from, with the agents' reports applied.
        reason: The reason of the Admitted condition, which becomes the job's state.
        message: The message of that condition.
        now: The current time.
    """
    if finish.was_suspended(status):
        status = set_job_condition(observed, status, ConditionType.SUSPENDED, False, "Resumed", "resumed", now)
    status = set_job_condition(observed, status, ConditionType.ADMITTED, False, reason, message, now)
    if status.incarnation == 0:
        return Plan(status=status, reason=message)
    status = finish.record_stop(observed, status, "Stopping", "Stopped", now)
    if not is_waiting(observed.job.status):
        return Plan(status=status, requeue_at=now, reason=message)
    requeue_at = status.restart_after if timing.is_backing_off(status, now) else None
    return Plan(status=status, actions=finish.delete_pods(observed), requeue_at=requeue_at, reason=message)


def resume_when_due(observed: ObservedJob, now: datetime) -> Plan:
    """Start the next incarnation of a waiting job once its pods are gone and its back-off has ended."""
    status = observed.job.status
    admitted = find(status.conditions, ConditionType.ADMITTED)
    if admitted is not None and (finish.count_remaining_pods(observed) or timing.is_backing_off(status, now)):
        return wait(observed, progress.apply_reports(observed, now), admitted.reason, admitted.message, now)
    message = "the wait is over; the workers start"
    if placement := admission.describe_placement(admission.apply_claim_access_modes(observed.job, observed.claim)):
        message += f"; {placement}"
    status = set_job_condition(observed, status, ConditionType.ADMITTED, True, "Accepted", message, now)
    return finish.resume(observed, replace(status, restart_after=None), now)
