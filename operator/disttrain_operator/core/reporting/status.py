"""Derives the user-facing parts of the status: observed conditions, warnings, the one-word state and events.

`plan` calls `update_conditions` for the conditions that describe pods and reports. Conditions that record a decision,
such as Suspended or Failed, are set where the decision is made. The state and the events are computed from the
conditions, so the same reason appears in `kubectl get`, `kubectl describe`, the log and the CLI.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    LOST_OUTPUT_REASONS,
    MIN_STEPS_BEFORE_SPIKE,
    RESULT_NOT_STORED,
    AgentState,
    Restore,
)
from disttrain_operator.core import admission, timing
from disttrain_operator.core.actions import Event
from disttrain_operator.core.conditions import (
    RESTART_REASONS,
    Condition,
    ConditionType,
    WarningType,
    find,
    is_problem,
    is_true,
    remove_condition,
    set_condition,
)
from disttrain_operator.core.diagnosis import findings, first_step, hangs, standby, volume_hang
from disttrain_operator.core.model import ObservedJob, Pod, PreflightState, Status, Verdict
from disttrain_operator.core.reporting import restore_check
from disttrain_operator.core.reporting.tracebacks import shorten_traceback
from disttrain_operator.core.scheduling import ONE_NODE_FIXES, describe_node_shortage
from disttrain_operator.core.warnings import clear_warnings, find_warning, set_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group, images, program, progress, relocation, silence, versions
from disttrain_operator.core.workers.members import find_remote_copy, list_current_reports, member_indices
from disttrain_operator.core.workers.stragglers import choose_shown_factor, describe_straggler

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
PREFLIGHT_PASSED = "PreflightPassed"
RESTORING = "Restoring"
STEPS_CLOSE = "StepsClose"
STATE_NOT_CARRIED = "StateNotCarried"
STATUS_STALE = "StatusStale"
STARTED_OVER = "StartedOver"
NON_FINITE_WEIGHTS = "NonFiniteWeights"
NON_FINITE_VALUES = "NonFiniteValues"
"""See `Finding.may_be_harmless`."""
REPLICA_DAMAGED = "ReplicaDamaged"
FORK_SERVER_UNAVAILABLE = "ForkServerUnavailable"
MAX_STACK_LENGTH = 2500
"""The number of characters at the end of a stack that the Stuck warning shows."""

_DAMAGE_CLASSES = frozenset({FailureClass.NON_FINITE, FailureClass.DIVERGENCE})
_OUTCOMES = frozenset({"Succeeded", "Failed"})
_KSTATUS_TYPES = frozenset({ConditionType.KSTATUS_RECONCILING, ConditionType.KSTATUS_STALLED})
_SUMMARY_TYPES = _KSTATUS_TYPES | {ConditionType.DEGRADED}
_CHECKPOINT_RISKS = frozenset({"ClaimTooSmall", "GracePeriodTooShort"})
"""The reasons of Checkpoint warnings that are about future saves."""
_ROUTINE_REASONS = frozenset({"Starting", "WaitingForWorkers", "NotStarted", "WorkersReady", "Finished", "Stopping"})
"""Reasons of normal operation, which become neither an event nor the job's state."""
_REASONS_WITHOUT_EVENT = _ROUTINE_REASONS | {
    "WaitingForVolume",
    "Preparing",
    "StateTested",
    "ChecksPassed",
    RESTORING,
    CHECKS_PENDING,
    NO_REPEATED_STEPS,
    STEPS_CLOSE,
}
_SUSPEND_REASONS = frozenset({"Suspended", "Suspending"})
"""Several conditions take these reasons, but only the Suspended condition causes an event."""


def set_job_condition(
    observed: ObservedJob,
    status: Status,
    kind: ConditionType,
    value: bool | None,
    reason: str,
    message: str,
    now: datetime,
) -> Status:
    """Return the status with one condition set for the job's current generation."""
    generation = observed.job.generation
    conditions = set_condition(status.conditions, kind, value, reason, message, generation=generation, now=now)
    return replace(status, conditions=conditions)


def update_conditions(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Update all conditions and warnings that follow from the observed pods and reports."""
    status = update_workers_ready(observed, status, now)
    status = _update_standby_ready(observed, status, now)
    status = _update_fixed_size(observed, status, now)
    status = _update_nodes_healthy(observed, status, now)
    status = _update_same_image(observed, status, now)
    status = _update_running(observed, status, now)
    status = _update_restart_outcome(observed, status, now)
    status = _update_handover(observed, status, now)
    status = _update_checkpointed(observed, status, now)
    status = _update_remote_copied(observed, status, now)
    status = _update_files_consistent(observed, status, now)
    status = _update_restore_source(observed, status, now)
    status = _update_loss_spike(observed, status, now)
    status = volume_hang.update_warning(observed, status, now)
    status = _update_stuck(observed, status, now)
    status = _update_straggler(observed, status, now)
    status = _update_replicas(observed, status, now)
    return _update_learning(observed, status, now)


def update_summary(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Summarize the status in the state, in Degraded, and in the one condition that kstatus needs, if any."""
    status = _update_degraded(observed, _clear_ended_warnings(status), now)
    state = compute_state(status)
    failed = find(status.conditions, ConditionType.FAILED)
    kind = None
    if failed is not None and failed.status == "True":
        kind = ConditionType.KSTATUS_STALLED
        status = set_job_condition(observed, status, kind, True, failed.reason, failed.message, now)
    elif state not in _OUTCOMES:
        kind = ConditionType.KSTATUS_RECONCILING
        status = set_job_condition(observed, status, kind, True, state, f"the job has not finished ({state})", now)
    return replace(status, state=state, conditions=remove_condition(status.conditions, *_KSTATUS_TYPES - {kind}))


def _clear_ended_warnings(status: Status) -> Status:
    """Remove the warnings about ranks and pods that are gone. Warnings that can have changed the result stay."""
    if not is_true(status.conditions, ConditionType.RUNNING):
        status = clear_warnings(status, WarningType.STUCK)
        if not is_true(status.conditions, ConditionType.SUCCEEDED):  # It explains why the job took so long.
            status = clear_warnings(status, WarningType.STRAGGLER)
    if status.completion_time is not None or is_true(status.conditions, ConditionType.SUSPENDED):
        status = clear_warnings(status, WarningType.VOLUME)
    if status.completion_time is None:
        return status
    if (saving := find_warning(status, WarningType.CHECKPOINT)) is not None and saving.reason in _CHECKPOINT_RISKS:
        status = clear_warnings(status, WarningType.CHECKPOINT)
    return clear_warnings(status, WarningType.NODE, WarningType.STANDBY, WarningType.PREFLIGHT)


def _update_degraded(observed: ObservedJob, status: Status, now: datetime) -> Status:
    reasons = [warning.reason for warning in status.warnings]
    sources = [f"status.warnings: {', '.join(reasons)}"] if reasons else []
    recoverable = find(status.conditions, ConditionType.RECOVERABLE)
    # An unprotected program may resume by itself. After the end, no recovery can lose state any more.
    if recoverable is not None and recoverable.reason == STATE_NOT_CARRIED and status.completion_time is None:
        reasons.insert(0, recoverable.reason)
        sources.insert(0, f"the condition {ConditionType.RECOVERABLE}")
    exact = find(status.conditions, ConditionType.RECOVERY_EXACT)
    if exact is not None and exact.status == "False":
        reasons.insert(0, exact.reason)
        sources.insert(0, f"the condition {ConditionType.RECOVERY_EXACT}")
    if not reasons:
        return replace(status, conditions=remove_condition(status.conditions, ConditionType.DEGRADED))
    message = f"see {' and '.join(sources)}"
    return set_job_condition(observed, status, ConditionType.DEGRADED, True, reasons[0], message, now)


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
    running = find(status.conditions, ConditionType.RUNNING)
    if running is not None and running.status == "True":
        return _compute_running_state(status, running)
    if group.is_resizing(status):
        return "Resizing"
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    # The reason can come from a kubelet or a scheduler, and must not look like an outcome.
    if ready is not None and ready.status == "False" and ready.reason not in {*_ROUTINE_REASONS, *_OUTCOMES, "Stopped"}:
        return ready.reason
    return "Restarting" if running is not None and running.reason in RESTART_REASONS else "Starting"


def _is_stale(status: Status) -> bool:
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    return ready is not None and ready.reason == STATUS_STALE


def _compute_running_state(status: Status, running: Condition) -> str:
    if _is_stale(status):
        return STATUS_STALE
    if find_warning(status, WarningType.STUCK):
        return "Stuck"
    if running.reason == RESTORING:
        return "Restarting"
    return NON_FINITE_WEIGHTS if has_non_finite_weights(status) else "Running"


def has_non_finite_weights(status: Status) -> bool:
    """Return whether a script's weights were NaN when they were last checked."""
    learning = find_warning(status, WarningType.LEARNING)
    return learning is not None and learning.reason == NON_FINITE_WEIGHTS


def list_problems(status: Status) -> list[str]:
    """Return why the job has failed, if it has, and then the problems of its result."""
    reasons = []
    if (failed := find(status.conditions, ConditionType.FAILED)) is not None and failed.status == "True":
        reasons.append(failed.reason)
        # A reason such as BudgetExhausted does not say what went wrong.
        if (last := status.last_recovery) is not None and last.incarnation == status.incarnation:
            reasons.append(last.failure_class)
    return list(dict.fromkeys((*reasons, *list_result_problems(status))))


def list_result_problems(status: Status) -> list[str]:
    """Return why the job's model may be wrong even if it succeeds. This needs no pod and no report."""
    exact = find(status.conditions, ConditionType.RECOVERY_EXACT)
    problems = [NON_FINITE_WEIGHTS] if has_non_finite_weights(status) else []
    return [*problems, "InexactRecovery"] if exact is not None and exact.status == "False" else problems


def has_started_over(status: Status) -> bool:
    """Return whether the program lost all its steps when it was last restarted."""
    return find_warning(status, WarningType.RESTART) is not None


def list_events(old: Status, new: Status) -> tuple[Event, ...]:
    """Return an event for each restore, and for each change of a condition or a warning that is not routine."""
    changed = [c for c in new.conditions if _needs_event(find(old.conditions, c.type), c)]
    events = []
    if new.restore_reason and new.restore_message and new.restore_message != old.restore_message:
        events.append(Event(new.restore_reason, new.restore_message))
        changed = [c for c in changed if c.reason != "Running"]  # The restore implies it.
    events += _list_verdict_events(old, new)
    events += _list_warning_events(old, new)
    events += (Event(c.reason, c.message, warning=is_problem(c.type, c.status, c.reason)) for c in changed)
    return tuple(events)


def _list_verdict_events(old: Status, new: Status) -> Iterator[Event]:
    before, last = old.last_recovery, new.last_recovery
    if before is None or last is None or before.incarnation != last.incarnation or before.verdict is last.verdict:
        return
    if last.verdict is Verdict.NODE:
        targets = (
            target for each in old.occurrences if each.incarnation == last.incarnation for target in each.targets
        )
        nodes = sorted({target.node for target in targets if target.node})
        place = f"node {', '.join(nodes)}" if nodes else "the suspect node"
        yield Event("FaultEnded", f"the fault ({last.failure_class}) has ended since the job has left {place}")
    elif last.verdict is Verdict.POD:
        yield Event("FaultEnded", f"the fault ({last.failure_class}) has ended in new pods")


def _list_warning_events(old: Status, new: Status) -> Iterator[Event]:
    for warning in new.warnings:
        if (known := find_warning(old, warning.type)) is None or known.reason != warning.reason:
            yield Event(warning.reason, warning.message, warning=True)
    for warning in old.warnings:
        if find_warning(new, warning.type) is None and is_true(new.conditions, ConditionType.RUNNING):
            yield Event("Resolved", f"the warning {warning.reason} no longer applies")


def _needs_event(old: Condition | None, new: Condition) -> bool:
    if new.reason in _REASONS_WITHOUT_EVENT or new.type in _SUMMARY_TYPES:
        return False
    if new.reason in _SUSPEND_REASONS and new.type is not ConditionType.SUSPENDED:
        return False
    if new.reason in RESTART_REASONS or (new.type, new.status) == (ConditionType.SUCCEEDED, "False"):
        return False  # The failure has an event of its own.
    if new.reason == "Stopped" and new.type is not ConditionType.RUNNING:
        return False
    if old is None or (old.status, old.reason) != (new.status, new.reason):
        return True
    lists_findings = new.type in (ConditionType.RECOVERABLE, ConditionType.RECOVERY_EXACT) and new.status == "False"
    return lists_findings and old.message != new.message


# Pods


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
        slow_restart = _describe_fork_server_errors(observed)
        if group.count_vacancies(observed.job):
            message = "; ".join(filter(None, (_describe_partial_group(observed, status, now), slow_restart)))
            return set_job_condition(observed, status, kind, False, "PartialGroup", message, now)
        if slow_restart:
            return set_job_condition(observed, status, kind, True, FORK_SERVER_UNAVAILABLE, slow_restart, now)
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


def _update_standby_ready(observed: ObservedJob, status: Status, now: datetime) -> Status:
    is_missing = status.workers.standby is not None and status.workers.standby < observed.job.spec.standby
    blocker = _check_standbys(observed, status, now) if is_missing else None
    if blocker is None or blocker[0] in _REASONS_WITHOUT_EVENT:
        return clear_warnings(status, WarningType.STANDBY)
    return set_warning(status, WarningType.STANDBY, *blocker, now)


def _update_fixed_size(observed: ObservedJob, status: Status, now: datetime) -> Status:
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


def _update_nodes_healthy(observed: ObservedJob, status: Status, now: datetime) -> Status:
    kind = WarningType.NODE
    problems = (relocation.describe_node_problem(observed, pod) for pod in group.find_leaving_members(observed))
    if (problem := next(filter(None, problems), None)) is None:
        return clear_warnings(status, kind)
    obstacle = relocation.describe_obstacle(observed)
    outcome = f"stays, because {obstacle}" if obstacle else "moves once a pod is ready on a healthy node"
    message = f"{problem}. The worker {outcome}"
    return set_warning(status, kind, "NodeUnhealthy", message, now)


def _update_same_image(observed: ObservedJob, status: Status, now: datetime) -> Status:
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


def _describe_fork_server_errors(observed: ObservedJob) -> str | None:
    """Name the pods, standbys included, whose fork server is unavailable."""
    pods = (p for p in observed.pods if not p.foreign and not p.deleting and p.exit is None and p.lost is None)
    errors = sorted((p.index, p.name, e) for p in pods if p.report is not None and (e := p.report.fork_server_error))
    if not errors:
        return None
    _, name, error = errors[0]
    others = f" and {len(errors) - 1} more" if len(errors) > 1 else ""
    return f"ranks in pod {name}{others} restart slowly until the agent has a working fork server again: {error}"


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
    activity = preparation.activity or "waiting for the job's source and packages"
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
    limit = 0.0 if outcome or _is_stale(status) else AGENT_CONNECT_SECONDS  # The timers restart with the operator.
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


# Running


def _update_running(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Set Running once every member has started its ranks. It stays True until the incarnation ends."""
    kind = ConditionType.RUNNING
    incarnation = status.incarnation
    current = find(status.conditions, kind)
    if current is not None and current.status == "True":
        if current.reason == RESTORING and not _is_restoring(observed, status):
            status = _set_running(observed, status, now)
        return status
    started = sum(
        group.is_active(pod, incarnation)
        or group.is_finished(pod, incarnation)
        or group.has_state(pod, incarnation, AgentState.FAILED)
        for pod in group.member_pods(observed).values()
    )
    if started < len(member_indices(observed.job)):
        if current is not None:
            return status
        message = "training has not started"
        return set_job_condition(observed, status, kind, False, "NotStarted", message, now)
    return replace(_set_running(observed, status, now), first_run=status.first_run or now)


def _set_running(observed: ObservedJob, status: Status, now: datetime) -> Status:
    workers = format_count(len(member_indices(observed.job)), "worker")
    if _is_restoring(observed, status):
        message = f"the program has restarted on {workers}, and has not restored its state or made a step yet"
        return set_job_condition(observed, status, ConditionType.RUNNING, True, RESTORING, message, now)
    message = f"training runs on {workers}"
    if status.recoveries:
        message += f" after {format_count(status.recoveries, 'restart')}"
    restore = progress.find_restore(observed)
    if restore is not None and restore.source == "script":  # Other restores have an event of their own.
        message += _describe_lost_steps(status, restore)
    if restore is not None and restore.kept and restore.source != "none":
        message += f". {restore.kept}"
    return set_job_condition(observed, status, ConditionType.RUNNING, True, "Running", message, now)


def _is_restoring(observed: ObservedJob, status: Status) -> bool:
    """Return whether a program that reports steps has reported neither a restore nor a step since a failure."""
    spec = observed.job.spec
    if not program.reports_steps(spec, status) or program.has_resumed(spec, status):
        return False
    return progress.find_restore(observed) is None and progress.find_progress(observed) is None


def _update_restart_outcome(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn if a restarted program has started over."""
    kind = WarningType.RESTART
    last = status.last_recovery
    restore = progress.find_restore(observed)
    if restore is None or not is_true(status.conditions, ConditionType.RUNNING):
        return status
    if program.precedes_training(restore, status) or program.begins_next_training(restore, observed.job.status):
        return status
    is_undecided = not has_started_over(status)
    lost_in_failure = last.lost_steps if is_undecided and last is not None and last.source == "none" else None
    if restore.source == "none" and (lost := observed.job.status.resized_at_step or lost_in_failure):
        message = _describe_start_over(observed, status, lost, restore)
        return set_warning(status, kind, STARTED_OVER, message, now)
    return status if restore.source == "none" else clear_warnings(status, kind)


def _describe_start_over(observed: ObservedJob, status: Status, lost: int, restore: Restore) -> str:
    spec = observed.job.spec
    if observed.job.status.resized_at_step:  # That is the last report, after which the ranks may have trained on.
        reached = progress.find_previous_step(observed)
        lost, is_lower_bound = max(lost, reached), reached < lost
    else:
        is_lower_bound = status.last_recovery is not None and status.last_recovery.step_is_lower_bound
    subject = f"training call {restore.call} of the program" if restore.call > 1 else "the program"
    if status.torchrun_fallback is not None:
        fix = f"Its restores were given up, and it has loaded no save of its own. {restore.kept}".rstrip(". ")
    elif status.rollbacks and status.rollbacks[-1].incarnation == status.incarnation - 1:
        fix = f"Its saved states lack {status.rollbacks[-1].cause}"
    elif not spec.has_storage:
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
        f"{subject} started over from step 0, which loses {'at least ' if is_lower_bound else ''}"
        f"{format_count(lost, 'step')}. {fix}{_suggest_resume_loops(observed, status, 'To resume without a change')}"
    )


def _suggest_resume_loops(observed: ObservedJob, status: Status, purpose: str) -> str:
    """Return a sentence to append that names `spec.recovery.resumeLoops`, or nothing if that would not help."""
    run = observed.job.run
    is_script = status.instrumentation is not None and status.instrumentation.integration == "Script"
    is_script = is_script and status.torchrun_fallback is None
    if not is_script or run.resume_loops or run.instrumentation != InstrumentationLevel.FULL:
        return ""
    return f". {purpose}, use --resume-loops or spec.recovery.resumeLoops"


# Checkpoints


def _update_checkpointed(observed: ObservedJob, status: Status, now: datetime) -> Status:
    spec = observed.job.spec
    problem = progress.find_checkpoint_problem(observed)
    known = find_warning(status, WarningType.CHECKPOINT)
    if known is not None and known.reason == RESULT_NOT_STORED and not _has_all_findings(observed):
        return status
    if problem is not None and problem.reason == RESULT_NOT_STORED:
        return set_warning(status, WarningType.CHECKPOINT, problem.reason, problem.message, now)
    has_trained = status.progress is not None or bool(status.finished)  # Before that, an integration may still attach.
    if spec.checkpoint_settings and has_trained and not program.is_managed(spec, status):
        fields = ", ".join(f"spec.checkpoint.{name}" for name in spec.checkpoint_settings)
        message = f"the program saves and loads its own checkpoints, so {fields} cannot be applied"
        message += _suggest_resume_loops(observed, status, "To have them applied")
        return set_warning(status, WarningType.CHECKPOINT, "NotManaged", message, now)
    if not observed.job.spec.has_storage or problem is None:
        return update_committed(observed, status, now)
    message = f"step {problem.step} could not be saved, but training continues: {problem.message}"
    return set_warning(status, WarningType.CHECKPOINT, problem.reason, message, now)


def update_committed(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Update the Checkpoint warning if a checkpoint is committed and no problem is reported.

    Only a newer commit clears an earlier problem, because a new incarnation may simply not have tried to save yet.
    """
    kind = WarningType.CHECKPOINT
    if not observed.job.spec.has_storage or status.checkpoint is None or progress.find_checkpoint_problem(observed):
        return status
    current = find_warning(status, kind)
    if (
        current is not None
        and current.reason not in _CHECKPOINT_RISKS
        and not progress.has_new_checkpoint(observed, status)
    ):
        return status
    if warning := admission.check_claim_size(observed, status.checkpoint):
        return set_warning(status, kind, "ClaimTooSmall", warning, now)
    is_same_spec = observed.job.status.observed_generation == observed.job.generation
    if current is not None and current.reason == "GracePeriodTooShort" and is_same_spec:
        return status  # Save times vary, and each change would be another event.
    grace = observed.job.spec.grace_seconds
    hands_over = len(status.members) > 1 and program.takes_snapshots(status.instrumentation)
    hands_over = hands_over and find_warning(status, WarningType.SNAPSHOT) is None
    if warning := admission.check_grace_period(grace, status.checkpoint, status.progress, hands_over=hands_over):
        return set_warning(status, kind, "GracePeriodTooShort", warning, now)
    return clear_warnings(status, kind)


def _update_handover(observed: ObservedJob, status: Status, now: datetime) -> Status:
    kind = WarningType.SNAPSHOT
    if status.snapshot is None or len(status.members) <= 1:
        return clear_warnings(status, kind)
    if (warning := admission.check_handover(observed.job.spec.grace_seconds, status.snapshot)) is None:
        return clear_warnings(status, kind)
    if find_warning(status, kind) is not None and observed.job.status.observed_generation == observed.job.generation:
        return status  # Transfer times vary, and each change would be another write.
    checkpoint = find_warning(status, WarningType.CHECKPOINT)
    if checkpoint is not None and checkpoint.reason == "GracePeriodTooShort":
        status = clear_warnings(status, WarningType.CHECKPOINT)  # It returns without its promise about drains.
    return set_warning(status, kind, "HandoverTooSlow", warning, now)


def _update_remote_copied(observed: ObservedJob, status: Status, now: datetime) -> Status:
    kind = WarningType.REMOTE_COPY
    copy = find_remote_copy(observed)
    current = find_warning(status, kind)
    is_remote_only = observed.job.spec.is_remote_only
    if is_remote_only and current is not None and not (copy and copy.reason):
        if not progress.has_all_reports(observed):  # Any pod may have had the problem.
            return status
        if copy is None and is_true(status.conditions, ConditionType.RUNNING):
            return clear_warnings(replace(status, remote_recovery_time=now), kind)
    if copy is None:
        return status
    if copy.reason:
        problem = f"step {copy.step} is not yet copied" if copy.step else "the start had to wait for the store"
        if is_remote_only and not copy.step:
            problem = "the files of a pod are not synchronized with the bucket"
        message = f"{problem}: {copy.message}"
        return set_warning(status, kind, copy.reason, message, now)
    message = f"step {copy.step} is at {copy.url} as {copy.digest[:19]}…, read back and verified"
    status = replace(status, remote_copy=message)
    if copy.message:
        return set_warning(status, kind, "RemoteNotDeleted", f"{message}, but {copy.message}", now)
    return clear_warnings(replace(status, remote_recovery_time=now), kind) if current is not None else status


def _update_files_consistent(observed: ObservedJob, status: Status, now: datetime) -> Status:
    warnings = [report.file_warning for report in list_current_reports(observed) if report.file_warning is not None]
    kind = WarningType.FILES
    known = find_warning(status, kind)
    if not warnings or (known is not None and known.reason in LOST_OUTPUT_REASONS):
        return status
    # The pod that finishes last knows the most.
    warning = max(warnings, key=lambda warning: (warning.reason in LOST_OUTPUT_REASONS, len(warning.message)))
    return set_warning(status, kind, warning.reason, warning.message, now)


def _update_loss_spike(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report the latest loss spike until a recovery undoes it. Only the user can tell whether it has done harm."""
    reported = progress.find_progress(observed)
    if reported is None:
        return status
    if (spike := reported.loss_spike) is None:
        if _is_spike_undone(status, progress.find_restore(observed), reported.step):
            return clear_warnings(replace(status, first_spike_step=None), WarningType.LOSS)
        return status
    if find_warning(status, WarningType.LOSS) is None:
        status = replace(status, first_spike_step=spike.step)
    elif status.first_spike_step is not None:
        status = replace(status, first_spike_step=min(status.first_spike_step, spike.step))
    job = observed.job
    message = (
        f"the loss rose to {spike.loss:.4g} at step {spike.step}, from at most {spike.recent_maximum:.4g} in the steps "
        "before it. Training continues. "
    )
    if (step := spike.checkpoint_step) is not None:
        how = f"suspend the job and use `disttrain run --resume {job.name} --from-step {step}`, or recreate it with "
        how += f"spec.checkpoint.resumeFromStep: {step}"
        if observed.is_local:
            how = f"repeat the command with this run's --output-dir and --from-step {step}"
        message += f"The checkpoint of step {step} is kept while there is room. To continue from it, {how}"
    elif job.spec.is_remote_only:  # A new pod does not know the bucket's contents.
        message += "If the bucket has an earlier checkpoint, the last one is kept for `disttrain run --from-step`"
    else:
        message += "No earlier checkpoint could be kept"
    return set_warning(status, WarningType.LOSS, "LossSpike", message, now)


def _is_spike_undone(status: Status, restore: Restore | None, step: int) -> bool:
    """Return whether the ranks, which report no spike at `step`, have computed the first spike's step again."""
    first = status.first_spike_step
    if first is None or restore is None or not restore.step < first < step:
        return False
    if restore.source == progress.UNKNOWN_SOURCE or program.precedes_training(restore, status):
        return False
    last = status.last_recovery
    is_healed = last is not None and last.restored_step == restore.step and last.failure_class in _DAMAGE_CLASSES
    # New ranks need some losses before they notice a spike, so one that is repeated earlier goes unreported.
    return is_healed or first - restore.step > MIN_STEPS_BEFORE_SPIKE


def _update_restore_source(observed: ObservedJob, status: Status, now: datetime) -> Status:
    restore = progress.find_restore(observed)
    if restore is None:
        return status
    kind = WarningType.RESTORE
    current = find_warning(status, kind)
    # All later states derive from one that could not be verified, until training starts over.
    is_inherited = current is not None and current.reason in ("DigestMismatch", "ResumeNotVerified")
    result = restore_check.check_restore(status.incarnation, restore, observed.job.status.checkpoint)
    if result is None:
        return clear_warnings(status, kind) if is_inherited and _is_clean_start(restore) else status
    is_expected, reason, message = result
    if reason == "CommittedMissing" and status.is_uploaded is False:
        message += ", because its pod ended before the upload"
    message += _describe_lost_steps(status, restore)
    if not is_expected:
        return set_warning(replace(status, restore_reason=None, restore_message=None), kind, reason, message, now)
    status = replace(status, restore_reason=reason, restore_message=message)
    return status if is_inherited and not _is_clean_start(restore) else clear_warnings(status, kind)


def _is_clean_start(restore: Restore) -> bool:
    """Return whether the first training of the command starts from step 0. A later one may use an earlier result."""
    is_first = restore.call <= 1 and (restore.training is None or not any(restore.training.position))
    return restore.source == "none" and is_first


def _describe_lost_steps(status: Status, restore: Restore) -> str:
    """Return a clause to append with the steps that the failure before this restore has lost, if there are any."""
    last = status.last_recovery
    if last is None or not last.lost_steps or (last.restored_step, last.source) != (restore.step, restore.source):
        return ""
    bound = "at least " if last.step_is_lower_bound else ""
    return f"; the failure lost {bound}{format_count(last.lost_steps, 'step')}"


# Training health


def _update_stuck(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report a group that makes no steps, with the stack of the most likely cause if an agent has found a stall."""
    kind = WarningType.STUCK
    if (hang := hangs.find_stall(observed)) is not None:
        stack = (
            f"\n{shorten_traceback(hang.stall.traceback, MAX_STACK_LENGTH).rstrip()}" if hang.stall.traceback else ""
        )
        why = findings.explain_inaction(observed, status, FailureClass.HANG) or findings.announce_restart(
            observed, hang
        )
        message = f"rank {hang.stall.rank} on {hang.pod.name}: {hang.message}{why}{stack}"
        return set_warning(status, kind, "Hang" if hang.is_hung else "NoSteps", message, now)
    if (delay := first_step.describe_delay(observed, status, now)) is not None:
        return set_warning(status, kind, "NoFirstStep", delay, now)
    # An agent that has not reconnected yet, for example after an operator restart, may still have the stall.
    is_known = all(pod.exit is not None or group.is_ready(pod) for pod in group.member_pods(observed).values())
    return clear_warnings(status, kind) if is_known else status


def _update_straggler(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report the straggler of the current incarnation."""
    kind = WarningType.STRAGGLER
    if status.progress is None or progress.find_progress(observed) is None:
        return status
    if (straggler := status.progress.straggler) is not None:
        factor = choose_shown_factor(observed, straggler)
        message = describe_straggler(observed, straggler, factor)
        message += findings.explain_inaction(observed, status, FailureClass.STRAGGLER)
        return set_warning(status, kind, "SlowRank", message, now, factor=factor)
    return clear_warnings(status, kind)


def _update_replicas(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report replicas that have begun to differ, until they are seen to agree. A restored state may differ too."""
    kind = WarningType.REPLICAS
    finding = findings.find_reported_damage(observed)
    if finding is not None and finding.failure_class is FailureClass.DIVERGENCE:
        # A difference that names no rank is in most tensors, as when a script lets each replica train on its own.
        # If two equal sides differ again in the repeated steps, neither is known to be the wrong one.
        is_repeated_tie = finding.is_ambiguous and status.find_tolerance(FailureClass.DIVERGENCE) is not None
        reason = REPLICA_DAMAGED if finding.ranks and not is_repeated_tie else "ReplicasDiffer"
        return set_warning(status, kind, reason, findings.describe_damage(observed, status, finding), now)
    reported = progress.find_progress(observed)
    if finding is None and reported is not None and reported.has_equal_replicas and _has_all_findings(observed):
        return clear_warnings(status, kind)
    return status


def _has_all_findings(observed: ObservedJob) -> bool:
    """The pod that made a finding may have finished and been removed, or may not have reconnected yet."""
    return len(list_current_reports(observed)) >= len(member_indices(observed.job))


def _update_learning(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report NaN, and steps that do not change the parameters. The job keeps running."""
    kind = WarningType.LEARNING
    reported = progress.find_progress(observed)
    finding = findings.find_reported_damage(observed)
    if finding is not None and finding.failure_class is FailureClass.NON_FINITE:
        if finding.may_be_harmless and has_non_finite_weights(status) and not _has_all_findings(observed):
            return status
        reason = NON_FINITE_VALUES if finding.may_be_harmless else NON_FINITE_WEIGHTS
        return set_warning(status, kind, reason, findings.describe_damage(observed, status, finding), now)
    if reported is None:
        return status
    if (known := find_warning(status, kind)) is not None and known.reason in (NON_FINITE_WEIGHTS, NON_FINITE_VALUES):
        return clear_warnings(status, kind) if _has_all_findings(observed) else status
    if reported.unchanged_since is not None:
        message = (
            f"the parameters have not changed since step {reported.unchanged_since}. The learning rate or all "
            "gradients are 0, the updates are too small for the parameters' precision, or every step overflows"
        )
        return set_warning(status, kind, "WeightsUnchanged", message, now)
    return clear_warnings(status, kind) if reported.parameters_changed else status
