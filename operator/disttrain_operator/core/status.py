"""Derives the user-facing parts of the status: observed conditions, the one-word state and events.

`plan` calls `update_conditions` for the conditions that describe pods and reports. Conditions that record a decision,
such as Restarting or Failed, are set where the decision is made. The state and the events are computed from the
conditions, so the same reason appears in `kubectl get`, `kubectl describe`, the log and the CLI.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.messages import AgentState, Restore
from disttrain_operator.core import (
    admission,
    first_step,
    group,
    program,
    progress,
    relocation,
    restore_check,
    script_health,
    standby,
    timing,
    versions,
)
from disttrain_operator.core.actions import Event
from disttrain_operator.core.conditions import Condition, ConditionType, find, is_true, remove_condition, set_condition
from disttrain_operator.core.members import find_remote_copy, list_current_reports, member_indices
from disttrain_operator.core.model import ImageVersion, JobSnapshot, Pod, Status
from disttrain_operator.core.scheduling import ONE_NODE_FIXES, describe_node_shortage, is_volume_wait
from disttrain_operator.core.wording import format_count, keep_last_lines

Blocker = tuple[str, str]
"""The reason and message that explain why pods are not ready."""

AGENT_CONNECT_SECONDS = 30.0
"""How long a container may run without its agent connecting before that is reported. It normally takes a second."""
POD_START_TIME = timedelta(minutes=5)
"""How long a scheduled pod may take to start, which allows for large images. The periodic reconcile checks it."""

SCHEDULER_RESPONSE_TIME = timedelta(seconds=30)
"""How long a gang scheduler may say nothing about a job's pods before that is reported."""

CHECKS_PENDING = "ChecksPending"
NO_REPEATED_STEPS = "NoRepeatedSteps"
PREFLIGHT_RUNNING = "PreflightRunning"
STATUS_STALE = "StatusStale"
STARTED_OVER = "StartedOver"
NON_FINITE_WEIGHTS = "NonFiniteWeights"
FORK_SERVER_UNAVAILABLE = "ForkServerUnavailable"
MAX_STACK_LENGTH = 2500
"""The number of characters at the end of a stack that the Stuck condition shows."""

_OUTCOMES = frozenset({"Succeeded", "Failed"})
_KSTATUS_TYPES = frozenset({ConditionType.KSTATUS_RECONCILING, ConditionType.KSTATUS_STALLED})
_WARNING_REASONS = frozenset(
    {
        STARTED_OVER,
        NON_FINITE_WEIGHTS,
        FORK_SERVER_UNAVAILABLE,
        "SkippedCorrupt",
        "GracePeriodTooShort",
        "PreflightInconclusive",
    }
)
"""Reasons that cause a warning although the status of their condition is the normal one."""
_WARNING_TRANSITIONS = frozenset(
    {
        (ConditionType.ADMITTED, "False"),
        (ConditionType.WORKERS_READY, "False"),
        (ConditionType.STANDBY_READY, "False"),
        (ConditionType.NODES_HEALTHY, "False"),
        (ConditionType.SAME_IMAGE, "False"),
        (ConditionType.PREFLIGHT_PASSED, "False"),
        (ConditionType.RESTARTING, "True"),
        (ConditionType.CHECKPOINTED, "False"),
        (ConditionType.REMOTE_COPIED, "False"),
        (ConditionType.FILES_CONSISTENT, "False"),
        (ConditionType.RECOVERABLE, "False"),
        (ConditionType.RESTORE_SOURCE_VALID, "False"),
        (ConditionType.RECOVERY_EXACT, "False"),
        (ConditionType.STUCK, "True"),
        (ConditionType.STRAGGLER, "True"),
        (ConditionType.LEARNING, "False"),
        (ConditionType.FAILED, "True"),
    }
)
_ROUTINE_REASONS = frozenset(
    {
        "Starting",
        "WaitingForWorkers",
        "NotStarted",
        "WorkersReady",
        "Recovered",
        "Restarted",
        "Finished",
        "Restarting",
        "GracefulRestart",
        "WaitingForStandby",
        "StandbyReady",
        "Stopping",
    }
)
"""Reasons of normal operation, which become neither an event nor the job's state."""
_REASONS_WITHOUT_EVENT = _ROUTINE_REASONS | {"WaitingForVolume", "Preparing", CHECKS_PENDING, NO_REPEATED_STEPS}
_SUSPEND_REASONS = frozenset({"Suspended", "Suspending"})
"""Several conditions take these reasons, but only the Suspended condition causes an event."""


def set_job_condition(
    snapshot: JobSnapshot,
    status: Status,
    kind: ConditionType,
    value: bool | None,
    reason: str,
    message: str,
    now: datetime,
) -> Status:
    """Return the status with one condition set for the job's current generation."""
    generation = snapshot.job.generation
    conditions = set_condition(status.conditions, kind, value, reason, message, generation=generation, now=now)
    return replace(status, conditions=conditions)


def update_conditions(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Update all conditions that follow from the observed pods and reports."""
    status = _update_workers_ready(snapshot, status, now)
    status = _update_standby_ready(snapshot, status, now)
    status = _update_nodes_healthy(snapshot, status, now)
    status = _update_same_image(snapshot, status, now)
    status = _update_running(snapshot, status, now)
    status = _update_restart_outcome(snapshot, status, now)
    status = _update_checkpointed(snapshot, status, now)
    status = _update_remote_copied(snapshot, status, now)
    status = _update_files_consistent(snapshot, status, now)
    status = _update_restore_source(snapshot, status, now)
    status = _update_stuck(snapshot, status, now)
    status = _update_straggler(snapshot, status, now)
    return _update_learning(snapshot, status, now)


def update_summary(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Summarize the conditions in the state, and in the one condition that kstatus needs, if any."""
    state = compute_state(status)
    failed = find(status.conditions, ConditionType.FAILED)
    kind = None
    if failed is not None and failed.status == "True":
        kind = ConditionType.KSTATUS_STALLED
        status = set_job_condition(snapshot, status, kind, True, failed.reason, failed.message, now)
    elif state not in _OUTCOMES:
        kind = ConditionType.KSTATUS_RECONCILING
        status = set_job_condition(snapshot, status, kind, True, state, f"the job has not finished ({state})", now)
    return replace(status, state=state, conditions=remove_condition(status.conditions, *_KSTATUS_TYPES - {kind}))


def compute_state(status: Status) -> str:
    """Summarize the conditions in one word. It is Succeeded or Failed exactly if that condition is True."""
    if is_true(status.conditions, ConditionType.FAILED):
        return "Failed"
    if is_true(status.conditions, ConditionType.SUCCEEDED):
        return "Succeeded"
    suspended = find(status.conditions, ConditionType.SUSPENDED)
    if suspended is not None and suspended.reason in _SUSPEND_REASONS:
        return suspended.reason
    admitted = find(status.conditions, ConditionType.ADMITTED)
    if admitted is not None and admitted.status == "False":
        return admitted.reason
    if is_true(status.conditions, ConditionType.RUNNING):
        if _is_stale(status):
            return STATUS_STALE
        if is_true(status.conditions, ConditionType.STUCK):
            return "Stuck"
        return NON_FINITE_WEIGHTS if has_non_finite_weights(status) else "Running"
    if group.is_resizing(status):
        return "Resizing"
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    # The reason can come from a kubelet or a scheduler, and must not look like an outcome.
    if ready is not None and ready.status == "False" and ready.reason not in {*_ROUTINE_REASONS, *_OUTCOMES, "Stopped"}:
        return ready.reason
    return "Restarting" if is_true(status.conditions, ConditionType.RESTARTING) else "Starting"


def _is_stale(status: Status) -> bool:
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    return ready is not None and ready.reason == STATUS_STALE


def has_non_finite_weights(status: Status) -> bool:
    """Return whether a script's weights were NaN or infinite when they were last checked."""
    learning = find(status.conditions, ConditionType.LEARNING)
    return learning is not None and learning.reason == NON_FINITE_WEIGHTS


def has_started_over(status: Status) -> bool:
    """Return whether the program lost all its steps when it was last restarted."""
    restarting = find(status.conditions, ConditionType.RESTARTING)
    return restarting is not None and restarting.reason == STARTED_OVER


def list_events(old: Status, new: Status) -> tuple[Event, ...]:
    """Return an event for each condition whose status or reason has changed, except routine changes."""
    changed = (c for c in new.conditions if _needs_event(find(old.conditions, c.type), c))
    return tuple(Event(c.reason, c.message, warning=_is_warning(c)) for c in changed)


def _is_warning(condition: Condition) -> bool:
    is_abnormal = (condition.type, condition.status) in _WARNING_TRANSITIONS and condition.reason != "Queued"
    return is_abnormal or condition.reason in _WARNING_REASONS


def _needs_event(old: Condition | None, new: Condition) -> bool:
    if new.reason in _REASONS_WITHOUT_EVENT or new.type in _KSTATUS_TYPES:
        return False
    if new.reason in _SUSPEND_REASONS and new.type is not ConditionType.SUSPENDED:
        return False
    if new.reason == "PreflightFailed" and new.type is not ConditionType.PREFLIGHT_PASSED:
        return False
    if new.reason == "Stopped" and new.type is not ConditionType.RUNNING:
        return False
    if old is None or (old.status, old.reason) != (new.status, new.reason):
        return True
    if new.type in (ConditionType.RECOVERABLE, ConditionType.RECOVERY_EXACT) and new.status == "False":
        return old.message != new.message
    return new.type is ConditionType.RESTARTING and old.message != new.message  # Another failure of the same class.


# WorkersReady and StandbyReady


def _update_workers_ready(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    kind = ConditionType.WORKERS_READY
    members = frozenset(member_indices(snapshot.job))
    connected = status.workers.ready + status.workers.succeeded
    mismatch = group.describe_process_mismatch(snapshot) or versions.describe_mismatch(snapshot)
    if connected >= len(members) and mismatch is None:
        slow_restart = _describe_fork_server_errors(snapshot)
        if group.count_vacancies(snapshot.job):
            message = "; ".join(filter(None, (_describe_shrunk_group(snapshot, status, now), slow_restart)))
            return set_job_condition(snapshot, status, kind, False, "Shrunk", message, now)
        if slow_restart:
            return set_job_condition(snapshot, status, kind, True, FORK_SERVER_UNAVAILABLE, slow_restart, now)
        message = f"all {len(members)} workers are connected" if len(members) > 1 else "the worker is connected"
        return set_job_condition(snapshot, status, kind, True, "WorkersReady", message, now)
    reason, message = (
        _check_node_size(snapshot, members)
        or _check_reports(snapshot, status, members)
        or _check_volume(snapshot, status, members, now)
        or _check_pod_group(snapshot, status, members, now)
        or _check_pods(snapshot, status, members, now)
        or _check_preparation(snapshot)
        or _check_agents(snapshot, members)
        or (("UnequalWorkers", mismatch) if mismatch is not None else None)
        or _check_pod_creation(snapshot)
        or _check_pod_start(snapshot, members, now)
        or ("WaitingForWorkers", f"{connected} of {len(members)} workers are connected")
    )
    return set_job_condition(snapshot, status, kind, False, reason, message, now)


def _update_standby_ready(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    kind = ConditionType.STANDBY_READY
    desired = snapshot.job.spec.standby
    ready = status.workers.standby
    if ready is None:
        return replace(status, conditions=remove_condition(status.conditions, kind))
    message = f"{ready} of {desired} standbys are connected"
    if ready >= desired:
        return set_job_condition(snapshot, status, kind, True, "StandbyReady", message, now)
    reason, message = _check_standbys(snapshot, status, now) or ("WaitingForStandby", message)
    return set_job_condition(snapshot, status, kind, False, reason, message, now)


def _update_nodes_healthy(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    kind = ConditionType.NODES_HEALTHY
    if not (leaving := group.find_leaving_members(snapshot)):
        return replace(status, conditions=remove_condition(status.conditions, kind))
    obstacle = relocation.describe_obstacle(snapshot)
    outcome = f"stays, because {obstacle}" if obstacle else "moves once a pod is ready on a healthy node"
    message = f"{relocation.describe_reason_to_leave(snapshot, leaving[0])}. The worker {outcome}"
    return set_job_condition(snapshot, status, kind, False, "NodeUnhealthy", message, now)


def _update_same_image(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Record the first member's image digest, and report any member that runs another, even long afterwards.

    Later pods are not pinned to that digest, because it cannot always be pulled: the image may have been loaded onto
    the nodes directly, and registries delete images that have lost their tag.
    """
    kind = ConditionType.SAME_IMAGE
    name = snapshot.job.image
    digests = {pod.name: pod.image_digest for pod in group.member_pods(snapshot).values() if pod.image_digest}
    if not digests or not name or snapshot.is_local:
        return status
    first = status.image
    if first is None or first.name != name:  # The image can be edited while the job is suspended.
        first = ImageVersion(name=name, digest=next(iter(digests.values())))
        status = replace(status, image=first, conditions=remove_condition(status.conditions, kind))
    other = next((pod for pod, digest in digests.items() if digest != first.digest), None)
    if other is None or "@" in name:  # A node can report another digest of the same content.
        return status
    message = (
        f"image {name} is {digests[other]} in pod {other}, but the job started with {first.digest}, so its workers may "
        "have run different code. Name the image by digest, or use a new tag for each build"
    )
    return set_job_condition(snapshot, status, kind, False, "ImagesDiffer", message, now)


def _describe_fork_server_errors(snapshot: JobSnapshot) -> str | None:
    """Name the pods, standbys included, whose fork server is unavailable."""
    pods = (p for p in snapshot.pods if not p.foreign and not p.deleting and p.exit is None and p.lost is None)
    errors = sorted((p.index, p.name, e) for p in pods if p.report is not None and (e := p.report.fork_server_error))
    if not errors:
        return None
    _, name, error = errors[0]
    others = f" and {len(errors) - 1} more" if len(errors) > 1 else ""
    return f"ranks in pod {name}{others} restart slowly until the agent has a working fork server again: {error}"


def _describe_shrunk_group(snapshot: JobSnapshot, status: Status, now: datetime) -> str:
    blocker = _check_standbys(snapshot, status, now)
    size = f"{len(member_indices(snapshot.job))} of {snapshot.job.spec.workers} workers"
    builds = versions.index_by_build(group.member_pods(snapshot).values())
    obstacles = (versions.describe_obstacle(snapshot, pod, builds) for pod in group.ready_standbys(snapshot))
    cause = blocker[1] if blocker is not None else next(filter(None, obstacles), None)
    detail = f"; {cause}" if cause else ""
    return f"the group continues with {size} until more are ready (spec.elastic){detail}"


def _check_standbys(snapshot: JobSnapshot, status: Status, now: datetime) -> Blocker | None:
    """Explain why the pods outside the group are not ready."""
    if (message := standby.describe_failures(status, now)) is not None:
        return "StandbyFailing", message
    indices = frozenset(group.desired_indices(snapshot)) - frozenset(member_indices(snapshot.job))
    return _check_pods(snapshot, status, indices, now) or _check_pod_creation(snapshot)


def _check_node_size(snapshot: JobSnapshot, members: frozenset[int]) -> Blocker | None:
    """Report workers that must share a node and fit on none. The job is not rejected, because a node may be added."""
    job = admission.apply_claim_access_modes(snapshot.job, snapshot.claim)
    if not admission.is_kept_on_one_node(job) or all(pod.node for pod in snapshot.pods if pod.index in members):
        return None
    shortage = describe_node_shortage(job.spec.min_workers or job.spec.workers, job.spec.requests, snapshot.node_sizes)
    return ("Unschedulable", f"{shortage}; {ONE_NODE_FIXES}") if shortage else None


def _check_volume(snapshot: JobSnapshot, status: Status, members: frozenset[int], now: datetime) -> Blocker | None:
    """Report a claim that was rejected or is not being provisioned.

    A StorageClass with WaitForFirstConsumer provisions the volume after the scheduler has chosen a node. Until then the
    pod shows no reason, for ten minutes if provisioning fails. If the pod is unschedulable, it does show a reason, and
    the pending claim is only a consequence.
    """
    if snapshot.claim_create_error is not None:
        return "ClaimRefused", snapshot.claim_create_error
    claim = snapshot.claim
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    if claim is None or claim.phase == "Bound" or ready is None or ready.status == "True":
        return None
    unplaced = (p for p in snapshot.pods if p.index in members and p.node is None and not p.foreign)
    is_binding = any(not p.waiting and p.pending_claim_template is None for p in unplaced)
    if not is_binding or timing.wait_end(ready.since, timing.VOLUME_PROVISION_TIME, now) > now:
        return None
    return "WaitingForVolume", f"claim {claim.name} has no volume yet. See kubectl describe pvc {claim.name}"


def _check_pod_group(snapshot: JobSnapshot, status: Status, members: frozenset[int], now: datetime) -> Blocker | None:
    """Explain why a gang scheduler places none of the pods. Most of them show no reason, or only that others wait."""
    pods = _list_unplaced_gang_pods(snapshot, members)
    if not pods or any(_is_waiting_for_claim(snapshot, pod) for pod in pods):
        return None
    spec = snapshot.job.spec
    rule = f"PodGroup {snapshot.job.name} needs {format_count(spec.min_workers or spec.workers, 'pod')} at once"
    if snapshot.pod_create_error is not None and members.intersection(group.missing_indices(snapshot)):
        return "PodRefused", f"{snapshot.pod_create_error} ({rule})"
    reported = [(pod.name, *pod.waiting) for pod in pods if pod.waiting is not None]
    if reported:
        name, reason, message = min(reported, key=lambda entry: "nodes are" not in entry[2])
        job = admission.apply_claim_access_modes(snapshot.job, snapshot.claim)
        clauses = (message.rstrip(". ") or reason, rule, admission.describe_placement(job))
        reason = reason if reason in ("SchedulingGated", "SchedulerError") else "Unschedulable"
        return reason, f"pod {name}: {'; '.join(filter(None, clauses))}"
    if next_scheduler_warning(snapshot, status, now) is not None:
        return None
    return "WaitingForScheduler", (
        f"{rule}, and the scheduler ({pods[0].gang}) has neither placed nor rejected pod {pods[0].name}. Check that "
        "it is running, and see the status of the PodGroup"
    )


def _list_unplaced_gang_pods(snapshot: JobSnapshot, members: frozenset[int]) -> list[Pod]:
    unplaced = (p for p in snapshot.pods if p.gang is not None and p.node is None and p.index in members)
    return sorted((p for p in unplaced if not p.foreign and not p.deleting), key=lambda p: p.index)


def next_scheduler_warning(snapshot: JobSnapshot, status: Status, now: datetime) -> datetime | None:
    """Return when the youngest unplaced pod of the PodGroup exceeds `SCHEDULER_RESPONSE_TIME`, if in the future."""
    pods = _list_unplaced_gang_pods(snapshot, frozenset(status.members))
    created = max((pod.created for pod in pods if pod.created is not None), default=None)
    return created + SCHEDULER_RESPONSE_TIME if created and now < created + SCHEDULER_RESPONSE_TIME else None


def _check_pods(snapshot: JobSnapshot, status: Status, indices: frozenset[int], now: datetime) -> Blocker | None:
    """Report a name conflict, or the reason that the scheduler or the kubelet gives for a pending pod."""
    for pod in sorted((p for p in snapshot.pods if p.index in indices), key=lambda p: p.index):
        if pod.foreign and pod.deleting:
            return "WaitingForWorkers", f"pod {pod.name} of an earlier job of this name is still terminating"
        if pod.foreign:
            return "NameConflict", f"pod {pod.name} exists but does not belong to this job. Delete it or rename the job"
        if pod.pending_claim_template is not None and next_claim_warning(snapshot, status, now) is None:
            return "WaitingForResourceClaim", (
                f"pod {pod.name} has no device claim yet. Check that ResourceClaimTemplate "
                f"{pod.pending_claim_template} exists in the job's namespace, and see kubectl describe pod {pod.name}"
            )
        if pod.waiting is not None:
            reason, message = pod.waiting
            if not _is_waiting_for_volume(snapshot, pod):
                job = admission.apply_claim_access_modes(snapshot.job, snapshot.claim)
                if reason == "Unschedulable" and (placement := admission.describe_placement(job)):
                    message = f"{message.rstrip('. ')}; {placement}"
                return reason, f"pod {pod.name}: {message or reason}"
            if next_claim_warning(snapshot, status, now) is None:
                return "WaitingForVolume", f"pod {pod.name}: {message}"
    return None


def _is_waiting_for_volume(snapshot: JobSnapshot, pod: Pod) -> bool:
    claim = snapshot.job.spec.claim
    return pod.waiting is not None and is_volume_wait(pod.waiting[1], claim.name if claim is not None else None)


def _is_waiting_for_claim(snapshot: JobSnapshot, pod: Pod) -> bool:
    return pod.pending_claim_template is not None or _is_waiting_for_volume(snapshot, pod)


def next_claim_warning(snapshot: JobSnapshot, status: Status, now: datetime) -> datetime | None:
    """Return when a pod's wait for a volume or a device claim will be reported, if that is in the future."""
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    if not any(_is_waiting_for_claim(snapshot, pod) for pod in snapshot.pods):
        return None
    if ready is not None and ready.status == "True":
        return None
    end = timing.wait_end(ready.since if ready is not None else now, timing.VOLUME_PROVISION_TIME, now)
    return end if end > now else None


def _check_preparation(snapshot: JobSnapshot) -> Blocker | None:
    """Report the pod that puts the source and the packages on the volume. That may be a standby."""
    alive = (p for p in snapshot.pods if not p.foreign and not p.deleting and p.exit is None)
    found = [(p.name, preparation) for p in alive if p.report is not None and (preparation := p.report.preparation)]
    if not found:
        return None
    name, preparation = min(found, key=lambda entry: (not entry[1].activity, entry[0]))
    activity = preparation.activity or "waiting for the job's source and packages"
    return "WaitingForSource" if preparation.is_blocked else "Preparing", f"pod {name}: {activity}"


def _check_pod_creation(snapshot: JobSnapshot) -> Blocker | None:
    return ("PodRefused", snapshot.pod_create_error) if snapshot.pod_create_error is not None else None


def _check_pod_start(snapshot: JobSnapshot, members: frozenset[int], now: datetime) -> Blocker | None:
    """Report a pod that stays in ContainerCreating. The kubelet gives the cause only in the pod's events."""
    alive = (p for p in snapshot.pods if p.index in members and not p.foreign and not p.deleting and p.exit is None)
    starting = (p for p in alive if p.agent is None and p.running_seconds is None)
    pod = next((p for p in starting if p.scheduled_at is not None and now - p.scheduled_at >= POD_START_TIME), None)
    if pod is None:
        return None
    return "PodNotStarted", (
        f"pod {pod.name} is scheduled but has not started. Its image is still being pulled, or a volume, Secret or "
        f"ConfigMap is missing. See kubectl describe pod {pod.name}"
    )


def _check_reports(snapshot: JobSnapshot, status: Status, members: frozenset[int]) -> Blocker | None:
    """Report members of a running group that the operator does not hear from. They may well be training."""
    limit = 0.0 if _is_stale(status) else AGENT_CONNECT_SECONDS  # The timers restart with the operator.
    silent = sorted(name for name, seconds in _list_unconnected_pods(snapshot, members) if seconds >= limit)
    if not silent or not is_true(status.conditions, ConditionType.RUNNING):
        return None
    others = f" and {len(silent) - 1} more" if len(silent) > 1 else ""
    fix = f". Check its node, NetworkPolicies, DNS and the operator's certificate, and see kubectl logs {silent[0]}"
    return STATUS_STALE, (
        f"the status may be out of date, because no reports arrive from worker {silent[0]}{others}. Training may "
        f"continue meanwhile{'' if snapshot.is_local else fix}"
    )


def _check_agents(snapshot: JobSnapshot, members: frozenset[int]) -> Blocker | None:
    """Report an agent that cannot connect. Only its own log shows why."""
    unconnected = _list_unconnected_pods(snapshot, members)
    name = next((name for name, seconds in unconnected if seconds >= AGENT_CONNECT_SECONDS), None)
    if name is None:
        return None
    if snapshot.is_local:
        return "AgentNotConnected", f"worker {name} has started, but its agent has not connected. See its output above"
    return "AgentNotConnected", (
        f"pod {name} is running, but its agent cannot reach the operator. Check NetworkPolicies, DNS and the "
        f"operator's certificate, and see kubectl logs {name}"
    )


def next_connect_warning(snapshot: JobSnapshot, now: datetime) -> datetime | None:
    """Return when the next member will exceed `AGENT_CONNECT_SECONDS`."""
    unconnected = _list_unconnected_pods(snapshot, frozenset(member_indices(snapshot.job)))
    remaining = (AGENT_CONNECT_SECONDS - seconds for _, seconds in unconnected)
    return min((now + timedelta(seconds=seconds) for seconds in remaining if seconds > 0), default=None)


def _list_unconnected_pods(snapshot: JobSnapshot, members: frozenset[int]) -> Iterator[tuple[str, float]]:
    """Yield the name of each running member whose agent is not connected, and for how many seconds."""
    is_running = is_true(snapshot.job.status.conditions, ConditionType.RUNNING)
    for pod in snapshot.pods:
        if pod.index not in members or pod.foreign or pod.exit is not None or pod.running_seconds is None:
            continue
        if pod.agent is None:
            yield pod.name, pod.running_seconds
        elif is_running and not pod.agent.connected:
            yield pod.name, pod.agent.silent_seconds


# Running


def _update_running(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Set Running once every member has started its ranks. It stays True until the incarnation ends."""
    kind = ConditionType.RUNNING
    incarnation = status.incarnation
    current = find(status.conditions, kind)
    if current is not None and current.status == "True":
        return replace(status, first_run=status.first_run or current.since)  # Older operators did not record it.
    started = sum(
        group.is_active(pod, incarnation)
        or group.is_finished(pod, incarnation)
        or group.has_state(pod, incarnation, AgentState.FAILED)
        for pod in group.member_pods(snapshot).values()
    )
    if started < len(member_indices(snapshot.job)):
        if current is not None:
            return status
        message = "training has not started"
        return set_job_condition(snapshot, status, kind, False, "NotStarted", message, now)
    message = f"training runs on {format_count(started, 'worker')}"
    status = set_job_condition(snapshot, status, kind, True, "Running", message, now)
    status = replace(status, first_run=status.first_run or now)
    if is_true(status.conditions, ConditionType.RESTARTING):
        # Whether the program has recovered is known only from what its ranks report.
        status = set_job_condition(snapshot, status, ConditionType.RESTARTING, False, "Restarted", message, now)
    return status


def _update_restart_outcome(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Say whether a restarted program has resumed or has started over, once that is known."""
    kind = ConditionType.RESTARTING
    last = status.last_recovery
    restore = progress.find_restore(snapshot)
    current = find(status.conditions, kind)
    if restore is None or not is_true(status.conditions, ConditionType.RUNNING):
        return status
    if program.precedes_training(restore, status) or program.begins_next_training(restore, snapshot.job.status):
        return status
    is_undecided = current is not None and current.reason in ("Restarted", "Recovered")
    lost_in_failure = last.lost_steps if is_undecided and last is not None and last.source == "none" else None
    if restore.source == "none" and (lost := snapshot.job.status.resized_at_step or lost_in_failure):
        message = _describe_start_over(snapshot, status, lost, restore)
        return set_job_condition(snapshot, status, kind, False, STARTED_OVER, message, now)
    if has_started_over(status) and restore.source != "none":  # A later incarnation, after a suspension or a resize.
        message = "the program loaded a checkpoint when it was last started"
        return set_job_condition(snapshot, status, kind, False, "Restarted", message, now)
    if current is not None and is_undecided and last is not None and None not in (last.recover_seconds, last.source):
        message = current.message if restore.kept in current.message else f"{current.message}. {restore.kept}"
        return set_job_condition(snapshot, status, kind, False, "Recovered", message, now)
    return status


def _describe_start_over(snapshot: JobSnapshot, status: Status, lost: int, restore: Restore) -> str:
    spec = snapshot.job.spec
    subject = f"training call {restore.call} of the program" if restore.call > 1 else "the program"
    if not spec.has_storage:
        fix = "Set spec.checkpoint.volume or spec.checkpoint.remote to give it a place for checkpoints"
    elif restore.kept:
        fix = (
            f"It did not load what it had saved, so check whether its command needs an option for that. {restore.kept}"
        )
    elif restore.skipped:
        fix = f"It skipped {restore.skipped[0]}"
    elif program.is_managed(spec, status):
        fix = "No valid checkpoint had been saved yet"
    else:
        fix = "It had not saved anything yet"
    return (
        f"{subject} started over from step 0, which loses "
        f"{format_count(lost, 'step')}. {fix}{_suggest_resume_loops(snapshot, status, 'To resume without a change')}"
    )


def _suggest_resume_loops(snapshot: JobSnapshot, status: Status, purpose: str) -> str:
    """Return a sentence to append that names `spec.recovery.resumeLoops`, or nothing if that would not help."""
    run = snapshot.job.run
    is_script = status.instrumentation is not None and status.instrumentation.integration == "Script"
    if not is_script or run.resume_loops or run.instrumentation != InstrumentationLevel.FULL:
        return ""
    return f". {purpose}, use --resume-loops or spec.recovery.resumeLoops"


# Checkpoints


def _update_checkpointed(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    spec = snapshot.job.spec
    problem = progress.find_checkpoint_problem(snapshot)
    has_trained = status.progress is not None or bool(status.finished)  # Before that, an integration may still attach.
    if spec.checkpoint_settings and has_trained and not program.is_managed(spec, status):
        fields = ", ".join(f"spec.checkpoint.{name}" for name in spec.checkpoint_settings)
        message = f"the program saves and loads its own checkpoints, so {fields} cannot be applied"
        message += _suggest_resume_loops(snapshot, status, "To have them applied")
        return set_job_condition(snapshot, status, ConditionType.CHECKPOINTED, False, "NotManaged", message, now)
    if not snapshot.job.spec.has_storage or problem is None:
        return update_committed(snapshot, status, now)
    message = f"step {problem.step} could not be saved, but training continues: {problem.message}"
    return set_job_condition(snapshot, status, ConditionType.CHECKPOINTED, False, problem.reason, message, now)


def update_committed(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Set Checkpointed to True if a checkpoint is committed and no problem is reported.

    Only a newer commit clears an earlier problem, because a new incarnation may simply not have tried to save yet.
    """
    kind = ConditionType.CHECKPOINTED
    if not snapshot.job.spec.has_storage or status.checkpoint is None or progress.find_checkpoint_problem(snapshot):
        return status
    current = find(status.conditions, kind)
    if current is not None and current.status == "False" and not progress.has_new_checkpoint(snapshot, status):
        return status
    if warning := admission.check_claim_size(snapshot, status.checkpoint):
        return set_job_condition(snapshot, status, kind, True, "ClaimTooSmall", warning, now)
    if current is not None and (current.reason, current.observed_generation) == (
        "GracePeriodTooShort",
        snapshot.job.generation,
    ):
        return status  # Save times vary, and each change would be another event.
    grace = snapshot.job.spec.grace_seconds
    hands_over = len(status.members) > 1 and program.takes_snapshots(status.instrumentation)
    if warning := admission.check_grace_period(grace, status.checkpoint, status.progress, hands_over=hands_over):
        return set_job_condition(snapshot, status, kind, True, "GracePeriodTooShort", warning, now)
    message = "the newest checkpoint is in status.checkpoint.lastCommitted"
    if snapshot.job.spec.is_remote_only:
        message += ". It can be lost with its pod until status.checkpoint.uploaded is true"
    return set_job_condition(snapshot, status, kind, True, "Committed", message, now)


def _update_remote_copied(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    kind = ConditionType.REMOTE_COPIED
    copy = find_remote_copy(snapshot)
    current = find(status.conditions, kind)
    is_remote_only = snapshot.job.spec.is_remote_only
    if is_remote_only and current is not None and current.status == "False" and not (copy and copy.reason):
        if not progress.has_all_reports(snapshot):  # Any pod may have had the problem.
            return status
        if copy is None and is_true(status.conditions, ConditionType.RUNNING):
            message = "no pod reports a problem with the bucket"
            return set_job_condition(snapshot, status, kind, True, "RemoteRecovered", message, now)
    if copy is None:
        return status
    if copy.reason:
        problem = f"step {copy.step} is not yet copied" if copy.step else "the start had to wait for the store"
        if is_remote_only and not copy.step:
            problem = "the files of a pod are not synchronized with the bucket"
        message = f"{problem}: {copy.message}"
        return set_job_condition(snapshot, status, kind, False, copy.reason, message, now)
    message = f"step {copy.step} is at {copy.url} as {copy.digest[:19]}…, read back and verified"
    if copy.message:
        return set_job_condition(
            snapshot, status, kind, False, "RemoteNotDeleted", f"{message}, but {copy.message}", now
        )
    return set_job_condition(snapshot, status, kind, True, "Copied", message, now)


def _update_files_consistent(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    warnings = [report.file_warning for report in list_current_reports(snapshot) if report.file_warning is not None]
    if not warnings:
        return status
    warning = max(warnings, key=lambda warning: len(warning.message))  # The pod that finishes last knows the most.
    kind = ConditionType.FILES_CONSISTENT
    return set_job_condition(snapshot, status, kind, False, warning.reason, warning.message, now)


def _update_restore_source(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    restore = progress.find_restore(snapshot)
    if restore is None:
        return status
    result = restore_check.check_restore(status.incarnation, restore, snapshot.job.status.checkpoint)
    if result is not None and result[1] == "CommittedMissing" and status.is_uploaded is False:
        result = (*result[:2], f"{result[2]}, because its pod ended before the upload")
    return set_job_condition(snapshot, status, ConditionType.RESTORE_SOURCE_VALID, *result, now) if result else status


# Training health


def _update_stuck(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Report a group that makes no steps, with the stack of the most likely cause if an agent has found a stall."""
    kind = ConditionType.STUCK
    if (hang := script_health.find_stall(snapshot)) is not None:
        stack = f"\n{keep_last_lines(hang.stall.traceback, MAX_STACK_LENGTH).rstrip()}" if hang.stall.traceback else ""
        message = f"rank {hang.stall.rank} on {hang.pod.name}: {hang.message}{stack}"
        return set_job_condition(snapshot, status, kind, True, "Hang" if hang.is_hung else "NoSteps", message, now)
    if (delay := first_step.describe_delay(snapshot, status, now)) is not None:
        return set_job_condition(snapshot, status, kind, True, "NoFirstStep", delay, now)
    # An agent that has not reconnected yet, for example after an operator restart, may still have the stall.
    is_known = all(pod.exit is not None or group.is_ready(pod) for pod in group.member_pods(snapshot).values())
    if not is_true(status.conditions, kind) or not is_known:
        return status
    return set_job_condition(snapshot, status, kind, False, "StallEnded", "no rank is stalled", now)


def _update_straggler(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Report the straggler that rank zero has confirmed. The condition is absent until there has been one."""
    kind = ConditionType.STRAGGLER
    reported = progress.find_progress(snapshot)
    if reported is None:
        return status
    if (straggler := reported.straggler) is not None:
        pod = group.find_pod_of_rank(snapshot, straggler.rank)
        location = f" on {pod.name} (node {pod.node or '?'})" if pod is not None else ""
        message = (
            f"rank {straggler.rank}{location} takes {straggler.factor:g} times as long as the median rank to compute "
            "a step, and the other ranks wait for it"
        )
        return set_job_condition(snapshot, status, kind, True, "SlowRank", message, now)
    if find(status.conditions, kind) is None:
        return status
    return set_job_condition(snapshot, status, kind, False, "NoStraggler", "all ranks are about equally fast", now)


def _update_learning(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Report NaN weights in a script, and steps that do not change the parameters. The job keeps running."""
    kind = ConditionType.LEARNING
    reported = progress.find_progress(snapshot)
    if (found := script_health.find_non_finite(snapshot)) is not None:
        pod, finding = found
        message = f"rank {finding.rank} on {pod.name}: {finding.message}"
        return set_job_condition(snapshot, status, kind, False, NON_FINITE_WEIGHTS, message, now)
    if reported is None:
        return status
    if has_non_finite_weights(status):
        # The pod that made the finding may have finished and been removed, or may not have reconnected yet.
        pods = group.member_pods(snapshot).values()
        current = sum(pod.report is not None and pod.report.incarnation == status.incarnation for pod in pods)
        if current < len(member_indices(snapshot.job)):
            return status
        return set_job_condition(snapshot, status, kind, True, "WeightsFinite", "no rank reports NaN weights", now)
    if reported.unchanged_since is not None:
        message = (
            f"the parameters have not changed since step {reported.unchanged_since}. The learning rate or all "
            "gradients are 0, the updates are too small for the parameters' precision, or every step overflows"
        )
        return set_job_condition(snapshot, status, kind, False, "WeightsUnchanged", message, now)
    if find(status.conditions, kind) is None or not reported.parameters_changed:
        return status
    return set_job_condition(snapshot, status, kind, True, "WeightsChanging", "the parameters are changing again", now)
