"""Fails a job whose pods can never be created, instead of letting it wait as it does for a full quota."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core import finish, progress
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ObservedJob
from disttrain_operator.core.pod_problems import INVALID_POD
from disttrain_operator.core.status import set_job_condition


def fail_if_refused(snapshot: ObservedJob, now: datetime) -> Plan | None:
    """Fail the job if its pods can never be created. Return None otherwise.

    A job that has pods or has run is never failed. It waits, because an edit or a change of the rules can be undone.
    """
    job = snapshot.job
    refusal = snapshot.pod_refusal or (snapshot.queue.pod_refusal if snapshot.queue is not None else None)
    if job.invalid is not None and job.has_invalid_pod:
        reason = INVALID_POD
        message = job.invalid
    elif refusal is not None and refusal.reason is not None:
        reason = refusal.reason
        message = f"the worker pods cannot be created: {refusal.message}"
    else:
        return None
    if any(not pod.foreign for pod in snapshot.pods) or progress.has_run(job.status):
        return None
    return finish.fail(snapshot, job.status, now, reason, message)


def keep_suspended(snapshot: ObservedJob, now: datetime) -> Plan | None:
    """Keep a job from resuming if an edit has made its spec invalid. Return None otherwise."""
    job = snapshot.job
    if job.invalid is None or job.status.incarnation == 0 or not finish.was_suspended(job.status):
        return None
    decision = finish.suspend(snapshot, now)
    if finish.count_remaining_pods(snapshot):
        return decision
    message = f"cannot resume: {job.invalid}. Set spec.suspend to true to edit the job"
    status = set_job_condition(snapshot, decision.status, ConditionType.SUSPENDED, True, "Suspended", message, now)
    return replace(decision, status=status, reason=message)
