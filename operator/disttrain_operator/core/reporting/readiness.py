"""Derives the conditions of the pods, above all WorkersReady, which names what keeps them from training."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.env import InstrumentationLevel
from disttrain_operator.core import admission, timing
from disttrain_operator.core.conditions import (
    ConditionType,
    WarningType,
    find,
    is_true,
)
from disttrain_operator.core.diagnosis import standby
from disttrain_operator.core.model import ObservedJob, Pod, PreflightState, Status
from disttrain_operator.core.reporting.status import (
    PREFLIGHT_PASSED,
    PREFLIGHT_RUNNING,
    REASONS_WITHOUT_EVENT,
    STATUS_STALE,
    is_stale,
    set_job_condition,
)
from disttrain_operator.core.scheduling import ONE_NODE_FIXES, describe_node_shortage
from disttrain_operator.core.warnings import clear_warnings, set_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group, images, relocation, silence, versions
from disttrain_operator.core.workers.members import member_indices

Blocker = tuple[str, str]
"""The reason and message that explain why pods are not ready."""

AGENT_CONNECT_SECONDS = 30.0
"""How long a container may run without its agent connecting before that is reported. It normally takes a second."""
POD_START_TIME = timedelta(minutes=5)
"""How long a scheduled pod may take to start, which allows for large images. The periodic reconcile checks it."""

SCHEDULER_RESPONSE_TIME = timedelta(seconds=30)
"""How long a gang scheduler may say nothing about a job's pods before that is reported."""


def update_workers_ready(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Say whether the members are ready to start their ranks, or what they wait for."""
    kind = ConditionType.WORKERS_READY
    members = frozenset(member_indices(observed.job))
    connected = status.workers.ready + len(status.finished)
    mismatch = group.describe_process_mismatch(observed) or versions.describe_mismatch(observed)
    if connected >= len(members) and mismatch is None:
        if status.preflight is PreflightState.RUNNING:
            message = "checking the devices and the links between the pods"
            return set_job_condition(observed, status, kind, None, PREFLIGHT_RUNNING, message, now)
        if group.count_vacancies(observed.job):
            message = _describe_partial_group(observed, status, now)
            return set_job_condition(observed, status, kind, False, "PartialGroup", message, now)
        if status.preflight and (current := find(status.conditions, kind)) and current.reason == PREFLIGHT_PASSED:
            return status  # Its message has the measurements.
        message = "all workers are connected" if len(members) > 1 else "the worker is connected"
        return set_job_condition(observed, status, kind, True, "WorkersReady", message, now)
    reason, message = (
        _check_node_size(observed, members)
        or _check_reports(observed, status, members)
        or _check_volume(observed, status, members, now)
        or _check_pod_group(observed, status, members, now)
        or _check_pods(observed, status, members, now)
        or _check_preparation(observed)
        or _check_agents(observed, members)
        or (("UnequalWorkers", mismatch) if mismatch is not None else None)
        or _check_pod_creation(observed)
        or _check_pod_start(observed, members, now)
        or ("WaitingForWorkers", f"{connected} of {len(members)} workers are connected")
    )
    return set_job_condition(observed, status, kind, False, reason, message, now)


def update_standby_ready(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn if a standby is missing for a reason other than a normal start."""
    is_missing = status.workers.standby is not None and status.workers.standby < observed.job.spec.standby
    blocker = _check_standbys(observed, status, now) if is_missing else None
    if blocker is None or blocker[0] in REASONS_WITHOUT_EVENT:
        return clear_warnings(status, WarningType.STANDBY)
    return set_warning(status, WarningType.STANDBY, *blocker, now)


def update_fixed_size(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn that an elastic job will not shrink, before a pod is lost."""
    job = observed.job
    attached = status.instrumentation
    if attached != job.status.instrumentation:  # `Spec.sizes` follows from the stored status, so it is out of date.
        return status
    cause = attached.size_limit if attached is not None else ""
    if not cause and (status.progress is not None or job.run.instrumentation != InstrumentationLevel.FULL):
        cause = "the gradient accumulation can be scaled only in Hugging Face Trainer and Lightning"
    if job.spec.sizes is None or len(job.spec.sizes) > 1 or not cause:
        return clear_warnings(status, WarningType.ELASTIC)
    message = (
        f"the job trains only with all {job.spec.workers} workers despite spec.elastic, because {cause}. To continue "
        "with fewer workers and a smaller global batch, set spec.recovery.allowBatchChange"
    )
    return set_warning(status, WarningType.ELASTIC, "FixedSize", message, now)


def update_nodes_healthy(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn about a worker on an unhealthy node, and say whether it moves."""
    kind = WarningType.NODE
    problems = (relocation.describe_node_problem(observed, pod) for pod in group.find_leaving_members(observed))
    if (problem := next(filter(None, problems), None)) is None:
        return clear_warnings(status, kind)
    obstacle = relocation.describe_obstacle(observed)
    outcome = f"stays, because {obstacle}" if obstacle else "moves once a pod is ready on a healthy node"
    message = f"{problem}. The worker {outcome}"
    return set_warning(status, kind, "NodeUnhealthy", message, now)


def update_same_image(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Record the first member's image, and report a member with another digest that `same_image` lets run."""
    kind = WarningType.IMAGE
    if (first := images.find_first_image(observed)) is None:
        return status
    if first != status.image:
        status = clear_warnings(replace(status, image=first), kind)
    others = (p for p in images.list_pods_with_other_image(observed, first) if group.is_active(p, status.incarnation))
    if (other := next(others, None)) is None:
        return status
    message = (
        f"image {first.name} is {other.image_digest} in pod {other.name}, but the job started with {first.digest}, so "
        "its workers may have run different code. Name the image by digest, or use a new tag for each build"
    )
    return set_warning(status, kind, "ImagesDiffer", message, now)


def _describe_partial_group(observed: ObservedJob, status: Status, now: datetime) -> str:
    blocker = _check_standbys(observed, status, now)
    size = f"{len(member_indices(observed.job))} of {observed.job.spec.workers} workers"
    builds = versions.index_by_build(group.member_pods(observed).values())
    obstacles = (versions.describe_obstacle(observed, pod, builds) for pod in group.ready_standbys(observed))
    cause = blocker[1] if blocker is not None else next(filter(None, obstacles), None)
    detail = f"; {cause}" if cause else ""
    members = len(member_indices(observed.job))
    needed = next((count for count in observed.job.spec.sizes or () if count > members), members + 1)
    until = f"{needed} are ready, which keeps the global batch" if needed > members + 1 else "more are ready"
    return f"the group continues with {size} until {until} (spec.elastic){detail}"


def _check_standbys(observed: ObservedJob, status: Status, now: datetime) -> Blocker | None:
    """Explain why the pods outside the group are not ready."""
    if (message := standby.describe_failures(status, now)) is not None:
        return "StandbyFailing", message
    indices = frozenset(group.desired_indices(observed)) - frozenset(member_indices(observed.job))
    return _check_pods(observed, status, indices, now) or _check_pod_creation(observed)


def _check_node_size(observed: ObservedJob, members: frozenset[int]) -> Blocker | None:
    """Report workers that must share a node and fit on none. The job is not rejected, because a node may be added."""
    job = admission.apply_claim_access_modes(observed.job, observed.claim)
    if not admission.is_kept_on_one_node(job) or all(pod.node for pod in observed.pods if pod.index in members):
        return None
    shortage = describe_node_shortage(job.spec.min_workers or job.spec.workers, job.spec.requests, observed.node_sizes)
    return ("Unschedulable", f"{shortage}; {ONE_NODE_FIXES}") if shortage else None


def _check_volume(observed: ObservedJob, status: Status, members: frozenset[int], now: datetime) -> Blocker | None:
    """Report a claim that was rejected or is not being provisioned.

    A StorageClass with WaitForFirstConsumer provisions the volume after the scheduler has chosen a node. Until then the
    pod shows no reason, for ten minutes if provisioning fails. If the pod is unschedulable, it does show a reason, and
    the pending claim is only a consequence.
    """
    if observed.claim_create_error is not None:
        return "ClaimRefused", observed.claim_create_error
    claim = observed.claim
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    if claim is None or claim.phase == "Bound" or ready is None or ready.status == "True":
        return None
    unplaced = (p for p in observed.pods if p.index in members and p.node is None and not p.foreign)
    is_binding = any(not p.waiting and p.pending_claim_template is None for p in unplaced)
    if not is_binding or timing.wait_end(ready.since, timing.VOLUME_PROVISION_TIME, now) > now:
        return None
    return "WaitingForVolume", f"claim {claim.name} has no volume yet. See kubectl describe pvc {claim.name}"


def _check_pod_group(observed: ObservedJob, status: Status, members: frozenset[int], now: datetime) -> Blocker | None:
    """Explain why a gang scheduler places none of the pods. Most of them show no reason, or only that others wait."""
    pods = _list_unplaced_gang_pods(observed, members)
    if not pods or any(_is_waiting_for_claim(observed, pod) for pod in pods):
        return None
    spec = observed.job.spec
    rule = f"PodGroup {observed.job.name} needs {format_count(spec.min_workers or spec.workers, 'pod')} at once"
    if observed.pod_create_error is not None and members.intersection(group.missing_indices(observed)):
        return "PodRefused", f"{observed.pod_create_error} ({rule})"
    reported = [(pod.name, pod.waiting) for pod in pods if pod.waiting is not None]
    if reported:
        name, wait = max(reported, key=lambda entry: entry[1].explains_nodes)
        reason, message = wait.reason, wait.message
        job = admission.apply_claim_access_modes(observed.job, observed.claim)
        clauses = (message.rstrip(". ") or reason, rule, admission.describe_placement(job))
        reason = reason if reason in ("SchedulingGated", "SchedulerError") else "Unschedulable"
        return reason, f"pod {name}: {'; '.join(filter(None, clauses))}"
    if next_scheduler_warning(observed, status, now) is not None:
        return None
    return "WaitingForScheduler", (
        f"{rule}, and the scheduler ({pods[0].gang}) has neither placed nor rejected pod {pods[0].name}. Check that "
        "it is running, and see the status of the PodGroup"
    )


def _list_unplaced_gang_pods(observed: ObservedJob, members: frozenset[int]) -> list[Pod]:
    unplaced = (p for p in observed.pods if p.gang is not None and p.node is None and p.index in members)
    return sorted((p for p in unplaced if not p.foreign and not p.deleting), key=lambda p: p.index)


def next_scheduler_warning(observed: ObservedJob, status: Status, now: datetime) -> datetime | None:
    """Return when the youngest unplaced pod of the PodGroup exceeds `SCHEDULER_RESPONSE_TIME`, if in the future."""
    pods = _list_unplaced_gang_pods(observed, frozenset(status.members))
    created = max((pod.created for pod in pods if pod.created is not None), default=None)
    return created + SCHEDULER_RESPONSE_TIME if created and now < created + SCHEDULER_RESPONSE_TIME else None


def _check_pods(observed: ObservedJob, status: Status, indices: frozenset[int], now: datetime) -> Blocker | None:
    """Report a name conflict, or the reason that the scheduler or the kubelet gives for a pending pod."""
    for pod in sorted((p for p in observed.pods if p.index in indices), key=lambda p: p.index):
        if pod.foreign and pod.deleting:
            return "WaitingForWorkers", f"pod {pod.name} of an earlier job of this name is still terminating"
        if pod.foreign:
            return "NameConflict", f"pod {pod.name} exists but does not belong to this job. Delete it or rename the job"
        if pod.pending_claim_template is not None and next_claim_warning(observed, status, now) is None:
            return "WaitingForResourceClaim", (
                f"pod {pod.name} has no device claim yet. Check that ResourceClaimTemplate "
                f"{pod.pending_claim_template} exists in the job's namespace, and see kubectl describe pod {pod.name}"
            )
        if pod.waiting is not None:
            reason, message = pod.waiting.reason, pod.waiting.message
            if not _is_waiting_for_volume(observed, pod):
                job = admission.apply_claim_access_modes(observed.job, observed.claim)
                if reason == "Unschedulable" and (placement := admission.describe_placement(job)):
                    message = f"{message.rstrip('. ')}; {placement}"
                return reason, f"pod {pod.name}: {message or reason}"
            if next_claim_warning(observed, status, now) is None:
                return "WaitingForVolume", f"pod {pod.name}: {message}"
    return None


def _is_waiting_for_volume(observed: ObservedJob, pod: Pod) -> bool:
    claim = observed.job.spec.claim
    return pod.waiting is not None and pod.waiting.is_for_volume(claim.name if claim is not None else None)


def _is_waiting_for_claim(observed: ObservedJob, pod: Pod) -> bool:
    return pod.pending_claim_template is not None or _is_waiting_for_volume(observed, pod)


def next_claim_warning(observed: ObservedJob, status: Status, now: datetime) -> datetime | None:
    """Return when a pod's wait for a volume or a device claim will be reported, if that is in the future."""
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    if not any(_is_waiting_for_claim(observed, pod) for pod in observed.pods):
        return None
    if ready is not None and ready.status == "True":
        return None
    end = timing.wait_end(ready.since if ready is not None else now, timing.VOLUME_PROVISION_TIME, now)
    return end if end > now else None


def _check_preparation(observed: ObservedJob) -> Blocker | None:
    """Report the pod that puts the source and the packages on the volume. That may be a standby."""
    alive = (p for p in observed.pods if not p.foreign and not p.deleting and p.exit is None)
    found = [(p.name, preparation) for p in alive if p.report is not None and (preparation := p.report.preparation)]
    if not found:
        return None
    name, preparation = min(found, key=lambda entry: (not entry[1].activity, entry[0]))
    activity = preparation.activity or "waiting for the job's source, packages and inputs"
    return "WaitingForSource" if preparation.is_blocked else "Preparing", f"pod {name}: {activity}"


def _check_pod_creation(observed: ObservedJob) -> Blocker | None:
    return ("PodRefused", observed.pod_create_error) if observed.pod_create_error is not None else None


def _check_pod_start(observed: ObservedJob, members: frozenset[int], now: datetime) -> Blocker | None:
    """Report a pod that stays in ContainerCreating. The kubelet gives the cause only in the pod's events."""
    alive = (p for p in observed.pods if p.index in members and not p.foreign and not p.deleting and p.exit is None)
    starting = (p for p in alive if p.agent is None and p.running_seconds is None)
    pod = next((p for p in starting if p.scheduled_at is not None and now - p.scheduled_at >= POD_START_TIME), None)
    if pod is None:
        return None
    return "PodNotStarted", (
        f"pod {pod.name} is scheduled but has not started. Its image is still being pulled, or a volume, Secret or "
        f"ConfigMap is missing. See kubectl describe pod {pod.name}"
    )


def _check_reports(observed: ObservedJob, status: Status, members: frozenset[int]) -> Blocker | None:
    """Report members of a running group that the operator does not hear from. They may well be training."""
    outcome = silence.describe_wait(observed)
    limit = 0.0 if outcome or is_stale(status) else AGENT_CONNECT_SECONDS  # The timers restart with the operator.
    silent = sorted(name for name, seconds in _list_unconnected_pods(observed, members) if seconds >= limit)
    if not silent or not is_true(status.conditions, ConditionType.RUNNING):
        return None
    others = f" and {len(silent) - 1} more" if len(silent) > 1 else ""
    fix = f". Check its node, NetworkPolicies, DNS and the operator's certificate, and see kubectl logs {silent[0]}"
    fix += f". {outcome}" if outcome else ""
    return STATUS_STALE, (
        f"the status may be out of date, because no reports arrive from worker {silent[0]}{others}. Training may "
        f"continue meanwhile{'' if observed.is_local else fix}"
    )


def _check_agents(observed: ObservedJob, members: frozenset[int]) -> Blocker | None:
    """Report an agent that cannot connect. Only its own log shows why."""
    unconnected = _list_unconnected_pods(observed, members)
    name = next((name for name, seconds in unconnected if seconds >= AGENT_CONNECT_SECONDS), None)
    if name is None:
        return None
    if observed.is_local:
        return "AgentNotConnected", f"worker {name} has started, but its agent has not connected. See its output above"
    pod = next(pod for pod in observed.pods if pod.name == name)
    message = (
        f"pod {pod.describe()} is running, but its agent cannot reach the operator. Check NetworkPolicies, DNS and the "
        f"operator's certificate, and see kubectl logs {name}"
    )
    return "AgentNotConnected", ". ".join(filter(None, (message, silence.describe_wait(observed))))


def next_connect_warning(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return when the next member will exceed `AGENT_CONNECT_SECONDS`."""
    unconnected = _list_unconnected_pods(observed, frozenset(member_indices(observed.job)))
    remaining = (AGENT_CONNECT_SECONDS - seconds for _, seconds in unconnected)
    return min((now + timedelta(seconds=seconds) for seconds in remaining if seconds > 0), default=None)


def _list_unconnected_pods(observed: ObservedJob, members: frozenset[int]) -> Iterator[tuple[str, float]]:
    """Yield the name of each running member whose agent is not connected, and for how many seconds."""
    for pod in observed.pods:
        if pod.index not in members or pod.foreign or pod.exit is not None or pod.running_seconds is None:
            continue
        if pod.agent is None:
            yield pod.name, pod.running_seconds
        elif not pod.agent.connected:
            yield pod.name, pod.agent.silent_seconds
