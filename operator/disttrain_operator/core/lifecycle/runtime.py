"""Copies the runtime that a job refers to into the job's status.

`plan` does this in a pass of its own, before anything else. From then on the job is parsed together with that copy, so
editing or deleting the runtime does not affect it. A job that is rejected keeps following the runtime, because the
administrator may correct it.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core import admission
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.lifecycle import finish, waiting
from disttrain_operator.core.model import ObservedJob, RuntimeProblem


def is_needed(observed: ObservedJob) -> bool:
    """Return whether `ObservedJob.runtime` must be read before the job is planned."""
    job = observed.job
    if job.spec.runtime is None or job.spec.suspend or finish.is_finished(job.status):
        return False
    return job.status.runtime is None or (job.status.incarnation == 0 and bool(admission.find_rejection(observed)))


def record_copy(observed: ObservedJob, now: datetime) -> Plan | None:
    """Record the observed runtime, or why there is none. Return None if the job's copy needs no change."""
    current = observed.runtime
    status = observed.job.status
    if current is None or current == status.runtime:
        return None
    if isinstance(current, RuntimeProblem):
        status = replace(status, runtime=None, observed_generation=observed.job.generation)
        reason = "RuntimeNotFound" if current.is_missing else "RuntimeUnusable"
        return waiting.wait(observed, status, reason, f"spec.runtimeRef: {current.message}", now)
    return Plan(status=replace(status, runtime=current), requeue_at=now, reason=f"use {current.ref.describe()}")
