"""Replaces the older pods of a group that cannot start because its members have different builds, or too old a one.

The newest pod shows which build a replacement would get. The older pods first save their state, because their memory
ends with them. This is not a failure, and the budget is not charged.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.actions import Event, Plan
from disttrain_operator.core.conditions import ConditionType, find, remove_condition
from disttrain_operator.core.diagnosis import source
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import graceful_stop, group, progress, versions


def replace_older_pods(observed: ObservedJob, now: datetime) -> Plan | None:
    """Record the next step toward a group of one build. Return None if there is nothing to do, or not yet."""
    if versions.describe_mismatch(observed) is None:
        return None
    pods = [*filter(group.is_ready, group.member_pods(observed).values()), *group.ready_standbys(observed)]
    newest = max(pods, key=lambda pod: (pod.incarnation, pod.created or now))
    older = [pod.uid for pod in pods if _is_older(observed, pod, newest)]
    if not older or graceful_stop.find_pods_with_old_ranks(observed):
        return None
    status = progress.apply_reports(observed, now)
    # The wait for the workers begins again, or an elastic group would start without the replacements at once.
    conditions = remove_condition(status.conditions, ConditionType.WORKERS_READY)
    use = status.snapshot_use if source.is_rejection_pending(observed) else None
    status = replace(status, replacing=(*status.replacing, *older), conditions=conditions, snapshot_use=use)
    other = "the operator" if newest.uid in older else f"pod {newest.name}"
    message = f"replacing {format_count(len(older), 'pod')} with another version of disttrain than {other}"
    return Plan(status=status, events=(Event("VersionChanged", message),), requeue_at=now, reason=message)


def _is_older(observed: ObservedJob, pod: Pod, newest: Pod) -> bool:
    """Leave out pods that were created for this start from the current image, so that the replacements end."""
    if versions.get_build(pod) == versions.get_build(newest) and not versions.ignores_source(observed, pod):
        return False
    running = find(observed.job.status.conditions, ConditionType.RUNNING)
    precedes_start = running is not None and pod.created is not None and pod.created < running.since
    # The condition keeps its time across restarts that fail before the first step.
    precedes_start |= pod.incarnation < observed.job.status.incarnation
    return precedes_start or pod.runtime_image != newest.runtime_image
