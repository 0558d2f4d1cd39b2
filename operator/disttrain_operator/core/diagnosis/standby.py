"""Handles the failure of a standby, which is a pod that waits outside the group to replace a lost member.

Such a failure neither restarts the group nor charges the budget. It is recorded in the status, and `group` recreates
the pod with a back-off. `membership` promotes standbys to members.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core import timing
from disttrain_operator.core.diagnosis import failure
from disttrain_operator.core.model import MAX_CAUSE_LENGTH, ObservedJob, Pod, StandbyFailures, Status
from disttrain_operator.core.workers import group


def record_failures(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Add exited, lost and deleted standbys to `status.replacing`, and advance the standby back-off."""
    failed = [p for p in group.standby_pods(observed) if p.exit is not None or p.lost is not None or p.deleting]
    if not failed:
        return status
    recent = _get_recent_failures(status, now)
    count = recent.failures + 1 if recent is not None else 1
    failures = StandbyFailures(failures=count, failed_at=now, cause=_describe_cause(failed[0])[:MAX_CAUSE_LENGTH])
    return replace(status, replacing=(*status.replacing, *(pod.uid for pod in failed)), standby_failures=failures)


def describe_failures(status: Status, now: datetime) -> str | None:
    """Return a warning message if a standby has failed recently."""
    recent = _get_recent_failures(status, now)
    if recent is None:
        return None
    times = "once" if recent.failures == 1 else f"{recent.failures} times in a row"
    return f"an idle standby failed {times}, which does not affect the workers: {recent.cause}"


def next_requeue(observed: ObservedJob, status: Status, now: datetime) -> datetime | None:
    """Return when a standby next needs to be deleted or created."""
    if status.standby_failures is not observed.job.status.standby_failures:
        return now  # The failure has just been recorded, and the next reconcile acts on it.
    is_waiting = timing.is_standby_backing_off(status, now) and group.missing_indices(observed)
    return timing.standby_retry_time(status) if is_waiting else None


def _get_recent_failures(status: Status, now: datetime) -> StandbyFailures | None:
    failures = status.standby_failures
    return failures if failures is not None and now - failures.failed_at < timing.STANDBY_BACKOFF_RESET else None


def _describe_cause(pod: Pod) -> str:
    if pod.lost is None and pod.exit is not None and pod.exit.exit_code == 0:
        return f"pod {pod.name} exited while it was idle"
    return failure.classify_dead_pod(pod)[1]
