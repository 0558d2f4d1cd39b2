"""Fails a job that this operator can never run, instead of letting it wait as it does for a full quota."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import ObservedJob
from disttrain_operator.core.pod_problems import INVALID_POD
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.workers import progress


def fail_for_unsupported_status(observed: ObservedJob, now: datetime) -> Plan:
    """Fail a job whose failure budget, members and checkpoints this operator cannot read from its status."""
    message = (
        "another version of disttrain has started this job, and this version cannot read its status. Its checkpoints "
        "are kept. Delete the job and create it again, with that version if it should continue from them. If the job "
        "is new, the cluster has the CRDs of another version, so apply those of this release"
    )
    message += finish.describe_claim_deletion(observed)
    return finish.fail(observed, observed.job.status, now, "UnsupportedStatus", message)


def fail_if_refused(observed: ObservedJob, now: datetime) -> Plan | None:
    """Fail the job if its pods can never be created. Return None otherwise.

    A job that has pods or has run is never failed. It waits, because an edit or a change of the rules can be undone.
    """
    job = observed.job
    refusal = observed.pod_refusal or (observed.queue.pod_refusal if observed.queue is not None else None)
    if job.invalid is not None and job.has_invalid_pod:
        reason = INVALID_POD
        message = job.invalid
    elif refusal is not None and refusal.reason is not None:
        reason = refusal.reason
        message = f"the worker pods cannot be created: {refusal.message}"
    else:
        return None
    if any(not pod.foreign for pod in observed.pods) or progress.has_run(job.status):
        return None
    return finish.fail(observed, job.status, now, reason, message)


def keep_suspended(observed: ObservedJob, now: datetime) -> Plan | None:
    """Keep a job from resuming if an edit has made its spec invalid. Return None otherwise."""
    job = observed.job
    if job.invalid is None or job.status.incarnation == 0 or not finish.was_suspended(job.status):
        return None
    decision = finish.suspend(observed, now)
    if finish.count_remaining_pods(observed):
        return decision
    message = f"cannot resume: {job.invalid}. Set spec.suspend to true to edit the job"
    status = set_job_condition(observed, decision.status, ConditionType.SUSPENDED, True, "Suspended", message, now)
    return replace(decision, status=status, reason=message)
