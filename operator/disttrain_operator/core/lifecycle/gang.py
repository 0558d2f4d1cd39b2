"""Keeps a job from holding some of its pods while it cannot get the others.

Two such jobs could wait for each other's nodes or quota forever. A job that has been partial for a timeout therefore
releases all its pods and tries again after a back-off. Both times have jitter, so that competing jobs do not act in
step. A gang scheduler prevents most partial jobs, but not partial jobs caused by a ResourceQuota or by a lost pod, so
the timeout applies with one too. Kueue has its own timeout for the jobs in its queues.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import takewhile

from disttrain_operator.core import timing
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.lifecycle import waiting
from disttrain_operator.core.model import (
    GangPolicy,
    GangScheduler,
    GangStatus,
    Job,
    ObservedJob,
    Pod,
    Status,
    TimeBucket,
)
from disttrain_operator.core.scheduling import PODS_RELEASED
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group, progress

TIMEOUT_JITTER = 0.25
"""The timeout is extended by up to this fraction. The first job to release its pods often completes another."""
BACKOFF, MAX_BACKOFF = timedelta(seconds=20), timedelta(minutes=2)
"""The back-off doubles with each release, and its jitter is 50 % in each direction.

The maximum is well below the ten minutes after which the Cluster Autoscaler removes the nodes that it added for a job.
"""
SCALE_UP_TIME = timedelta(minutes=15)
"""How long a job waits for a node that an autoscaler has announced. The Cluster Autoscaler waits equally long."""
_INTERRUPTIONS = frozenset({TimeBucket.DETECTING, TimeBucket.RECOVERING, TimeBucket.QUEUED, TimeBucket.STARTING})
_UNSCHEDULED_REASONS = frozenset({"Unschedulable", "SchedulingGated"})


def count_required_pods(job: Job) -> int:
    """Return the number of pods without which the job cannot train."""
    return job.spec.min_workers or job.spec.workers


def may_join_pod_group(pods: Iterable[Pod], scheduler: GangScheduler) -> bool:
    """Return whether new pods may join the job's PodGroup.

    The scheduler counts only the pods in the group. If others were created before gang scheduling was enabled, a
    replacement in the group would never reach the minimum.
    """
    return all(pod.gang == scheduler for pod in pods if _is_alive(pod))


def update_timeout(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Start the timeout when the job becomes partial, and cancel it when it no longer is."""
    if is_true(status.conditions, ConditionType.RUNNING):
        return replace(status, gang=GangStatus())
    job = observed.job
    release_at = status.gang.release_at
    timeout = _select_timeout(observed, status)
    if not timeout or job.spec.queue is not None or not _is_partial(observed):
        release_at = None
    elif release_at is None or release_at > now + timing.CLOCK_SKEW_FACTOR * timeout or expects_node(observed, now):
        release_at = now + timeout * (1 + TIMEOUT_JITTER * _compute_jitter(job, "timeout"))
    startup_deadline = None if progress.has_run(status) else timing.startup_deadline(job)
    deadline = timing.earliest(startup_deadline, timing.active_deadline(job))
    if release_at is not None and deadline is not None and deadline <= release_at + _compute_backoff(job):
        release_at = None  # The job fails before its next attempt, and should do so on time and with the cause.
    return replace(status, gang=replace(status.gang, release_at=release_at))


def compute_drain_deadline(status: Status, policy: GangPolicy) -> datetime | None:
    """Return when a job that is not training stops blocking drains. Further failures do not postpone that."""
    interruption = takewhile(lambda entry: entry[0] in _INTERRUPTIONS, reversed(status.goodput.timeline))
    since = timing.earliest(*(start for bucket, start in interruption if bucket is not TimeBucket.DETECTING))
    if since is None or status.first_run is None or not policy.recovery_timeout:
        return None
    return since + policy.recovery_timeout


def release_pods(observed: ObservedJob, status: Status, now: datetime) -> Plan:
    """Record that the job gives up its pods, and when it tries again."""
    job = observed.job
    releases = status.gang.releases + 1
    delay = _compute_backoff(job)
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    cause = observed.pod_create_error or (ready.message if ready is not None else "unknown")
    message = (
        f"the job could not get the {format_count(count_required_pods(job), 'pod')} that it needs, so it releases "
        f"those that it has and tries again after {round(delay.total_seconds())} s (attempt {releases + 1}): {cause}"
    )
    status = replace(status, gang=GangStatus(releases=releases), restart_after=now + delay)
    return waiting.wait(observed, status, PODS_RELEASED, message, now)


def _select_timeout(observed: ObservedJob, status: Status) -> timedelta:
    policy = observed.gang
    if not group.is_reforming(status):
        return policy.timeout
    # KAI and Volcano give a lost pod's room to the next job, so it may not return for hours. The wait is then only for
    # the sake of the snapshots, which do not matter if the volume has the latest step.
    is_saved = status.checkpoint and status.progress and status.checkpoint.step >= status.progress.step
    may_lose_room = policy.scheduler in (GangScheduler.KAI, GangScheduler.VOLCANO)
    if may_lose_room and policy.timeout and is_saved and observed.job.spec.claim is not None:
        return min(policy.timeout, policy.recovery_timeout)
    return policy.recovery_timeout


def _is_partial(observed: ObservedJob) -> bool:
    """Return whether the job holds quota or nodes, and too few of its pods can be created and scheduled.

    Pods that all exist and have no node hold nothing that a job which could start is waiting for.
    """
    job = observed.job
    desired = frozenset(group.desired_indices(observed))
    pods = [p for p in observed.pods if _is_alive(p) and p.index in desired and p.uid not in job.status.replacing]
    refused = len(group.missing_indices(observed)) if observed.pod_create_error is not None else 0
    spare = len(desired) - count_required_pods(job)
    if refused > spare:
        return bool(pods)
    unscheduled = sum(is_unscheduled(job, pod) for pod in pods)
    return refused + unscheduled > spare and any(pod.node is not None for pod in pods)


def expects_node(observed: ObservedJob, now: datetime) -> bool:
    """Return whether an autoscaler is adding a node for one of the pods."""
    announced = (observed.scale_ups.get(pod.uid) for pod in observed.pods if _is_alive(pod) and pod.node is None)
    return any(at is not None and now < at + SCALE_UP_TIME for at in announced)


def _is_alive(pod: Pod) -> bool:
    return not pod.foreign and not pod.deleting and pod.exit is None and pod.lost is None


def is_unscheduled(job: Job, pod: Pod) -> bool:
    """Return whether the pod waits for a node, and not only for its volume."""
    if pod.node is not None:
        return False
    if pod.waiting is None:  # A gang scheduler may say nothing about a pod whose group is too small.
        return pod.gang is not None
    claim = job.spec.claim.name if job.spec.claim is not None else None
    return (pod.waiting.reason in _UNSCHEDULED_REASONS or pod.gang is not None) and not pod.waiting.is_for_volume(claim)


def _compute_backoff(job: Job) -> timedelta:
    doubled = BACKOFF * (1 << min(job.status.gang.releases, 10))
    return min(MAX_BACKOFF, doubled) * (0.5 + _compute_jitter(job, "back-off"))


def _compute_jitter(job: Job, purpose: str) -> float:
    """Return a number in [0, 1) that differs between jobs and attempts. The planner may not use randomness."""
    digest = hashlib.sha256(f"{job.uid}/{job.status.incarnation}/{purpose}".encode()).digest()
    return int.from_bytes(digest[:4]) / 2**32
