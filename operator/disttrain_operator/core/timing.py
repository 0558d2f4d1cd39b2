"""The planner's back-offs and deadlines.

They are stored in the status as wall-clock times, so that they survive an operator restart. The previous leader may
have run on a machine whose clock was ahead, so a time that is implausibly far in the future does not cause a wait.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from disttrain_operator.core.model import Job, Status

BACKOFF = tuple(timedelta(seconds=s) for s in (0, 1, 10, 100, 300))
"""The restart delay by the number of consecutive charged failures without progress.

Most failures are transient, so the first two cost almost nothing. Later ones suggest an outage that is not recognized
as one, and with the default budget of 5 a job survives one of nearly seven minutes. `escalation` detects a bug much
earlier.
"""
OUTAGE_BACKOFF = tuple(timedelta(seconds=s) for s in (0, 1, 10, 30, 60))
"""The restart delay by the number of retries of a recognized outage. Its end is noticed within a minute."""
MAX_BACKOFF = BACKOFF[-1]
UNCHARGED_RETRY = timedelta(seconds=5)
"""The restart delay after an uncharged failure without progress, which limits the cost of an endless loop."""
CLAIM_RETRY = timedelta(seconds=10)
"""How often admission is retried while the claim is missing or unusable."""
VOLUME_PROVISION_TIME = timedelta(seconds=30)
"""How long a claim may be unbound before that is reported. Cloud providers need up to that long for a disk."""
STANDBY_BACKOFF, MAX_STANDBY_BACKOFF = timedelta(seconds=10), timedelta(minutes=5)
"""Failing standbys are recreated like the kubelet restarts containers: at once, then after 10, 20, 40 up to 300 s."""
STANDBY_BACKOFF_RESET = 2 * MAX_STANDBY_BACKOFF
"""The time without a standby failure after which that back-off starts over."""
CLOCK_SKEW_FACTOR = 2
"""A back-off is honored if it ends within this multiple of its maximum, which tolerates minutes of clock skew."""


def restart_delay(without_progress: int, *, charged: bool, progressed: bool) -> timedelta:
    """Return the delay before the next incarnation. `without_progress` includes the current failure."""
    if progressed:
        return timedelta(0)
    return BACKOFF[min(without_progress, len(BACKOFF)) - 1] if charged else UNCHARGED_RETRY


def outage_delay(retries: int) -> timedelta:
    """Return the delay before the next incarnation during an outage that has been retried this often."""
    return OUTAGE_BACKOFF[min(retries, len(OUTAGE_BACKOFF) - 1)]


def is_backing_off(status: Status, now: datetime) -> bool:
    """Return whether the current incarnation must still wait for its restart delay."""
    return status.restart_after is not None and now < status.restart_after <= now + CLOCK_SKEW_FACTOR * MAX_BACKOFF


def count_remaining_backoff(status: Status, now: datetime) -> timedelta:
    """Return how much of the current restart delay is left."""
    return status.restart_after - now if status.restart_after and is_backing_off(status, now) else timedelta(0)


def standby_retry_time(status: Status) -> datetime | None:
    """Return when a failed standby may be recreated, or None if there is no back-off."""
    recent = status.standby_failures
    if recent is None or recent.failures <= 1:
        return None
    return recent.failed_at + min(MAX_STANDBY_BACKOFF, STANDBY_BACKOFF * (1 << min(recent.failures - 2, 10)))


def is_standby_backing_off(status: Status, now: datetime) -> bool:
    """Return whether the creation of standbys must still wait."""
    retry = standby_retry_time(status)
    return retry is not None and now < retry <= now + CLOCK_SKEW_FACTOR * MAX_STANDBY_BACKOFF


def wait_end(since: datetime, duration: timedelta, now: datetime) -> datetime:
    """Return the end of a wait that began at `since`, or `now` if clock skew has put `since` in the future."""
    return since + duration if since <= now else now


def active_deadline(job: Job) -> datetime | None:
    """Return when `spec.activeDeadlineSeconds` expires."""
    start = job.status.start_time
    limit = job.spec.active_deadline
    return start + limit if start is not None and limit is not None else None


def startup_deadline(job: Job) -> datetime | None:
    """Return when `spec.startupDeadlineSeconds` expires. It starts again after a preflight check."""
    start = job.status.start_time
    limit = job.spec.startup_deadline
    if start is not None and job.status.preflight_time is not None:
        start = max(start, job.status.preflight_time)
    return start + limit if start is not None and limit is not None else None


def ttl_expiry(job: Job) -> datetime | None:
    """Return when `spec.ttlSecondsAfterFinished` expires."""
    end = job.status.completion_time
    ttl = job.spec.ttl
    return end + ttl if end is not None and ttl is not None else None


def earliest(*times: datetime | None) -> datetime | None:
    """Return the earliest of the times that are not None."""
    return min((t for t in times if t is not None), default=None)
