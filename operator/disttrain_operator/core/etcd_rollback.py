"""Agents have had orders that the status knows nothing of: the cluster's memory was put back to an earlier time (a restored
backup of etcd). Agents and the fence on the volume refuse whatever is older than what they have seen, so the numbers go on from
there. When no agent has outlived it, the volume still tells: through the rank that was refused."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core import group, progress
from disttrain_operator.core import status as narrate
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import JobSnapshot, Pod

_END = 2**53
"""No job lives to see it: who says so is broken or lies, and Kubernetes could not write down the number behind it."""


def ahead(world: JobSnapshot) -> Pod | None:
    """The pod of the job that has seen the newest incarnation, if that is newer than the status says. An operator whose own sight
    is old sees the same; what it then writes goes over a version that is old, too, and is refused."""
    n = world.job.status.incarnation
    later = [p for p in world.pods if not p.foreign and n < _seen(p) < _END]
    return max(later, key=lambda p: (_seen(p), -p.index), default=None)


def catch_up(world: JobSnapshot, pod: Pod, now: datetime) -> Plan:
    """The incarnation behind the newest that anybody has seen. As with another size, nobody has failed."""
    seen, status = _seen(pod), progress.fold(world, now)
    message = (
        f"{_who(pod)} is in incarnation {seen}, the status was in {status.incarnation}: the state of the cluster was put back "
        f"to an earlier time; incarnation {seen + 1} starts"
    )
    status = narrate.with_condition(world, status, ConditionType.RUNNING, False, "StatusPutBack", message, now)
    ran = status.first_run or now  # or it had not come so far
    status = replace(
        status, incarnation=seen + 1, seats=group.member_indices(world.job), restart_after=None, first_run=ran
    )
    return Plan(status=status, wake_at=now, reason=message)


def _who(pod: Pod) -> str:
    report = pod.report
    own = report is not None and report.incarnation == _seen(pod)
    return f"pod {pod.name}" if own else f"the checkpoint volume, says pod {pod.name},"


def _seen(pod: Pod) -> int:
    report = pod.report
    if report is None:
        return 0
    fenced_by = report.failure.fenced_by if report.failure is not None else None
    return max(report.incarnation, fenced_by or 0)
