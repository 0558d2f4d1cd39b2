"""Fails a job that can never start, and replaces a pod that cannot start on its node.

Kubernetes retries a missing image, Secret or volume forever. Each such cause gets a time limit here, because another
controller may still provide the missing object. Waiting for quota, for nodes or for a slow or rate-limited download has
no limit. A job that has run is never failed for these causes, because it has started before and an outage can end.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Event, Plan
from disttrain_operator.core.conditions import Condition, ConditionType, find
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import Evidence, NodeFailure, ObservedJob, Pod, Status
from disttrain_operator.core.pod_problems import PodWait
from disttrain_operator.core.workers import group, node_health, progress, silence

START_FAILED = "StartFailed"
CRASH_LOOP = "CrashLoopBackOff"
FAILED_MOUNT, FAILED_ATTACH, FAILED_SANDBOX = "FailedMount", "FailedAttachVolume", "FailedCreatePodSandBox"
MAX_ATTEMPTS = 4
"""How often a job that has never run tries pods that fail before the trainer starts. No back-off exceeds 10 s."""
MAX_NODES = 3
"""If pods cannot start on this many nodes, the nodes are not the cause."""
MISTAKE_LIMIT = timedelta(minutes=1)
"""The limit if the node has a definite answer, for example that an image does not exist."""
SECRET_LIMIT = timedelta(minutes=2)
"""The limit for a Secret or a ConfigMap, which a controller such as External Secrets may be about to create."""
OUTAGE_LIMIT = timedelta(minutes=5)
"""The limit if a service may be down, or a deployment tool may not have created an object yet."""
NODE_LIMIT = timedelta(minutes=10)
"""The limit for attaching a volume or a network. Kubernetes takes six minutes to detach a volume from a lost node."""

_PULL_REASONS = ("ErrImagePull", "ImagePullBackOff", "RegistryUnavailable", "SignatureValidationFailed")
COUNTED_BY_ATTEMPT = frozenset({*_PULL_REASONS, CRASH_LOOP})
"""The reasons that a pod keeps showing during the next attempt, which may be a long and successful download."""
_LIMITS = {
    "InvalidImageName": timedelta(0),
    **dict.fromkeys(("ErrImageNeverPull", CRASH_LOOP), MISTAKE_LIMIT),
    "CreateContainerConfigError": SECRET_LIMIT,
    **dict.fromkeys((*_PULL_REASONS, "ImageInspectError", "CreateContainerError", FAILED_MOUNT), OUTAGE_LIMIT),
    **dict.fromkeys((FAILED_ATTACH, FAILED_SANDBOX), NODE_LIMIT),
}
_REJECTIONS = frozenset({"InvalidSpec", "ClaimNotFound", "ClaimUnusable", "RuntimeNotFound", "RuntimeUnusable"})


def limit_wait(observed: ObservedJob, decision: Plan, now: datetime) -> Plan:
    """Return the decision, or another one if the job has waited too long for something that it may never get."""
    job = observed.job
    status = decision.status
    is_idle = job.deleting or job.spec.suspend or finish.is_finished(status) or status is job.status
    if is_idle or decision.requeue_at == now:
        return decision
    deadlines: list[datetime | None] = [decision.requeue_at]
    lacks_reference = observed.pod_refusal is not None and observed.pod_refusal.reason is None
    status = replace(status, lacks_reference=lacks_reference and not progress.has_run(status))
    if not progress.has_run(status) and (cause := _find_rejection(status)) is not None:
        if (before := _find_rejection(job.status)) is None or before.reason != cause.reason:
            cause = replace(cause, since=now)  # The condition may have been False for long, as in a wait for quota.
            status = replace(status, conditions=tuple(cause if c.type is cause.type else c for c in status.conditions))
        resumed = find(status.conditions, ConditionType.SUSPENDED)
        deadline = max(cause.since, (resumed or cause).since) + OUTAGE_LIMIT
        if deadline <= now:
            return _fail(observed, status, f"{cause.reason}: {cause.message}", now)
        deadlines.append(deadline)
    for pod, remaining, message in _list_blocked_members(observed):
        if remaining is not None and remaining > timedelta(0):
            deadlines.append(now + remaining)
        elif remaining is not None and (response := _respond(observed, status, pod, message, now)) is not None:
            return response
    if isinstance(result := _limit_connection_wait(observed, status, now), Plan):
        return result
    deadlines.append(result)
    return replace(decision, status=status, requeue_at=timing.earliest(*deadlines))


def continues_wait(before: PodWait, after: PodWait) -> bool:
    """Return whether the time for which a pod had one reason and message counts toward the limit of the next."""
    # A back-off need not repeat the registry's answer, so a rate limit resets the time.
    if after.reason in _PULL_REASONS:
        return before.reason in _PULL_REASONS and not after.is_rate_limited
    return before.reason == after.reason and before.missing_claim == after.missing_claim


def _find_rejection(status: Status) -> Condition | None:
    """Return the condition that says why the job gets no pods, if it or an object that it names has a mistake."""
    admitted = find(status.conditions, ConditionType.ADMITTED)
    if admitted is not None and admitted.reason in _REJECTIONS:
        return admitted
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    is_refused = ready is not None and ready.reason == "PodRefused" and status.lacks_reference
    return ready if is_refused else None


def _list_blocked_members(observed: ObservedJob) -> Iterator[tuple[Pod, timedelta | None, str]]:
    """Yield each member that cannot start, its remaining time, and the cause. None means until its next attempt."""
    for pod in group.member_pods(observed).values():
        if pod.deleting or pod.exit is not None or pod.lost is not None:
            continue
        preparation = pod.report.preparation if pod.report is not None else None
        if preparation is not None and preparation.is_blocked:
            remaining = OUTAGE_LIMIT - timedelta(seconds=pod.running_seconds or 0.0)
            yield pod, remaining, f"pod {pod.name}: {preparation.activity}"
        elif pod.waiting is not None and (limit := _find_limit(observed, pod.waiting)) is not None:
            reason, message = pod.waiting.reason, pod.waiting.message
            remaining = limit - timedelta(seconds=pod.waiting_seconds)
            is_timed = reason not in COUNTED_BY_ATTEMPT and not pod.lacks_sandbox
            is_due = remaining <= timedelta(0)
            yield pod, remaining if is_timed or is_due else None, f"pod {pod.name}: {reason}: {message}"


def _find_limit(observed: ObservedJob, wait: PodWait) -> timedelta | None:
    if wait.reason in _PULL_REASONS and wait.is_image_refused:
        return MISTAKE_LIMIT
    if wait.reason == FAILED_MOUNT and wait.lacks_volume_source:
        return SECRET_LIMIT
    if missing := wait.missing_claim:
        own = observed.job.spec.claim
        return None if own is not None and own.name == missing else OUTAGE_LIMIT  # Its own may wait for quota.
    return _LIMITS.get(wait.reason)


def _respond(observed: ObservedJob, status: Status, pod: Pod, message: str, now: datetime) -> Plan | None:
    """Replace the pod if another node may help. Otherwise fail the job, or return None if it has run."""
    has_run = progress.has_run(status)
    works_elsewhere = has_run or any(_has_started(p) for p in observed.pods if not p.foreign)
    if _has_started(pod) or not works_elsewhere or not _may_try_other_node(status, pod, now):
        return None if has_run else _fail(observed, status, message, now)
    # The node's other pods go too, because one that is blocked there later would look like a failed replacement.
    pods = (p for p in group.member_pods(observed).values() if p.node == pod.node and not _has_started(p))
    return _replace_pods(status, pod, pods, message, now)


def _limit_connection_wait(observed: ObservedJob, status: Status, now: datetime) -> Plan | datetime | None:
    """Replace a pod that cannot reach the operator although others can, or return when to check that again."""
    deadlines = []
    alive = [pod for pod in group.member_pods(observed).values() if not pod.deleting and pod.exit is None]
    for pod in alive:
        seconds = silence.count_seconds_to_connect(observed, pod)
        if 0 < seconds < math.inf:
            deadlines.append(now + timedelta(seconds=seconds))
        elif seconds <= 0 and silence.is_operator_reachable(observed) and _may_try_other_node(status, pod, now):
            message = f"pod {pod.name} has not reached the operator in {silence.CONNECT_SECONDS:g} s, but others have"
            return _replace_pods(status, pod, (p for p in alive if p.node == pod.node and not p.agent), message, now)
    return timing.earliest(*deadlines)


def _may_try_other_node(status: Status, pod: Pod, now: datetime) -> bool:
    recent = (f for f in status.node_failures if now - f.at < node_health.HALF_LIFE)
    tried = {f.node for f in recent if f.failure_class is FailureClass.IMAGE}
    return pod.node is not None and pod.node not in tried and len(tried) < MAX_NODES


def _replace_pods(status: Status, pod: Pod, pods: Iterable[Pod], message: str, now: datetime) -> Plan:
    """Replace `pods`, and keep their successors off the node of `pod`."""
    assert pod.node is not None
    uids = (each.uid for each in pods)
    failure = NodeFailure(pod.node, FailureClass.IMAGE, now, Evidence.LEFT)
    failures = node_health.record_failure(status.node_failures, failure, now)
    message = f"{message}; the pod is replaced, on another node than {pod.node} if there is one"
    return Plan(
        status=replace(status, replacing=(*status.replacing, *uids), node_failures=failures),
        events=(Event("PodsReplaced", message, warning=True),),
        requeue_at=now,
        reason=message,
    )


def _has_started(pod: Pod) -> bool:
    return pod.running_seconds is not None or pod.agent is not None


def _fail(observed: ObservedJob, status: Status, message: str, now: datetime) -> Plan:
    return finish.fail(observed, status, now, START_FAILED, f"the job cannot start: {message}")
