"""Finds a group that has started but makes no step, for the Stuck warning. Nothing is restarted because of it.

Before the first step, agents report a stall only if they recognize a wait for other ranks. This check needs only the
absence of a step, so it covers any cause and any version of the agent.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from disttrain_operator.core.diagnosis import attempt
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.workers import group, program, progress
from disttrain_operator.core.workers.members import list_current_reports


def describe_delay(observed: ObservedJob, status: Status, now: datetime) -> str | None:
    """Return a message if the first step of the current incarnation is overdue."""
    if (deadline := _find_deadline(observed, status, now)) is None or deadline > now:
        return None
    return (
        "the program has made no step within "
        f"{_compute_limit(observed, status).total_seconds():.0f} s of its start. See the workers' logs. If the program "
        "needs longer, raise spec.recovery.timeoutSeconds, and otherwise suspend and resume the job"
    )


def next_warning(observed: ObservedJob, status: Status, now: datetime) -> datetime | None:
    """Return when the first step will be overdue, if that is in the future."""
    deadline = _find_deadline(observed, status, now)
    return deadline if deadline is not None and deadline > now else None


def _find_deadline(observed: ObservedJob, status: Status, now: datetime) -> datetime | None:
    if status.finished or not program.reports_steps(observed.job.spec, status) or has_trained(observed, status):
        return None
    if not progress.has_all_reports(observed) or not all(map(group.is_ready, group.member_pods(observed).values())):
        return None  # The ranks may be training unobserved.
    return attempt.find_deadline(observed, status, _compute_limit(observed, status), now)


def has_trained(observed: ObservedJob, status: Status) -> bool:
    """Return whether the ranks of the current incarnation have made a step."""
    restore = progress.find_restore(observed)
    reported = progress.find_progress(observed)
    if restore is None:
        return reported is not None
    if progress.find_recovery_report(observed) is not None or (reported is not None and reported.step != restore.step):
        return True
    # Each training of a command begins without progress, however long the group has run.
    is_later = restore.training is not None and restore.training.position != (0, 0)
    return is_later and program.has_resumed(observed.job.spec, status)


def _compute_limit(observed: ObservedJob, status: Status) -> timedelta:
    """Give more time to ranks that compute, if their startup time is unknown or they may be skipping data."""
    may_be_slow = status.progress is None or progress.find_restore(observed) is not None
    is_preparing = may_be_slow and not all(report.is_idle for report in list_current_reports(observed))
    return attempt.compute_timeout(observed) * (attempt.BUSY_FACTOR if is_preparing else 1)
