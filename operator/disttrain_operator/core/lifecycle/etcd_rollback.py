"""Recovers a job after etcd was restored from a backup, which rolls its status back to an earlier incarnation.

Agents and the fence on the checkpoint volume reject an incarnation older than the newest that they have seen, so `plan`
skips past that one. If no agent has survived, the number comes from a rank that the fence rejected.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.workers import progress
from disttrain_operator.core.workers.members import member_indices

_MAX_INCARNATION = 2**53
"""A report of this value or more is corrupt or forged, and its successor could not be stored reliably as JSON."""


def find_pod_ahead(observed: ObservedJob) -> Pod | None:
    """Return the pod that has seen the highest incarnation, if that is higher than the one in the status.

    A stale cache looks the same. That is harmless, because the resulting status write then fails with a conflict.
    """
    current = observed.job.status.incarnation
    ahead = [p for p in observed.pods if not p.foreign and current < _get_highest_incarnation(p) < _MAX_INCARNATION]
    return max(ahead, key=lambda pod: (_get_highest_incarnation(pod), -pod.index), default=None)


def skip_incarnations(observed: ObservedJob, pod: Pod, now: datetime) -> Plan:
    """Record the incarnation after the highest that `pod` has seen. Like a resize, this is not a failure."""
    highest = _get_highest_incarnation(pod)
    status = progress.apply_reports(observed, now)
    is_agent_ahead = pod.report is not None and pod.report.incarnation == highest
    source = f"pod {pod.name}" if is_agent_ahead else f"the checkpoint volume, according to pod {pod.name},"
    message = (
        f"{source} has seen {highest} starts of the job, but the status only {status.incarnation}: etcd was probably "
        "restored from a backup; the workers start again"
    )
    status = set_job_condition(observed, status, ConditionType.RUNNING, False, "StatusRolledBack", message, now)
    status = replace(
        status,
        incarnation=highest + 1,
        members=member_indices(observed.job),
        snapshot_use=None,
        restart_after=None,
        first_run=status.first_run or now,  # The job has run, so the startup deadline no longer applies.
    )
    return Plan(status=status, requeue_at=now, reason=message)


def _get_highest_incarnation(pod: Pod) -> int:
    report = pod.report
    if report is None:
        return 0
    fenced_by = report.failure.fenced_by if report.failure is not None else None
    return max(report.incarnation, fenced_by or 0)
