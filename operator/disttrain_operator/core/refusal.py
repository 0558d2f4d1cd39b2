"""Fails a job whose pods can never be created, instead of letting it wait as it does for a full quota.

The API server uses the same status codes for both kinds of refusal, so they are told apart by its message. Anything
unknown, including the denial of a webhook or an admission policy, counts as temporary, because waiting loses nothing.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import datetime

from disttrain_operator.core import finish, progress
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import JobSnapshot
from disttrain_operator.core.status import set_job_condition

INVALID_POD = "InvalidPod"
POD_NOT_ALLOWED = "PodNotAllowed"
NOT_PERMITTED = "which an administrator has not allowed"
"""A part of the operator's own message for a pod that exceeds the chart value podPermissions."""

_INVALID = re.compile(r'\bPod "[^"]*" is invalid|cannot be handled as a Pod|must not be provided in pod spec')
_NOT_ALLOWED = re.compile(
    rf"{NOT_PERMITTED}|violates PodSecurity|failed quota: \S+: must specify|"
    r"(maximum|minimum) \S+ usage per (Container|Pod)|limit to request ratio per"
)
_REQUEST = re.compile(r"^cannot create worker .*?: (create /\S+: )?")


def classify_refusal(message: str) -> str | None:
    """Return the reason of the Failed condition for a refused pod, or None if a later attempt may succeed."""
    return INVALID_POD if _INVALID.search(message) else POD_NOT_ALLOWED if _NOT_ALLOWED.search(message) else None


def fail_if_refused(snapshot: JobSnapshot, now: datetime) -> Plan | None:
    """Fail the job if its pods can never be created. Return None otherwise.

    A job that has pods or has run is never failed. It waits, because an edit or a change of the rules can be undone.
    """
    job = snapshot.job
    error = snapshot.pod_create_error or (snapshot.queue and snapshot.queue.error) or ""
    if job.invalid is not None and job.has_invalid_pod:
        reason = INVALID_POD
        message = job.invalid
    elif (found := classify_refusal(error)) is not None:
        reason = found
        message = f"the worker pods cannot be created: {_REQUEST.sub('', error)}"
    else:
        return None
    if any(not pod.foreign for pod in snapshot.pods) or progress.has_run(job.status):
        return None
    return finish.fail(snapshot, job.status, now, reason, message)


def keep_suspended(snapshot: JobSnapshot, now: datetime) -> Plan | None:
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
