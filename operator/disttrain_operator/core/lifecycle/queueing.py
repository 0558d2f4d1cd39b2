"""The decisions about a job that is queued by Kueue.

Kueue only admits and evicts Workloads. Everything else is up to the owner of the pods. The rule is that a pod exists
only while a Workload has quota for it: `wait_for_admission` keeps the job from starting or makes it give up its pods,
`limit_to_quota` keeps it from growing too early, and `list_changes` gives quota back only after the pods are gone.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.actions import CreatePod, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType, find, is_true
from disttrain_operator.core.lifecycle import finish, waiting
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.warnings import clear_warnings, set_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group, progress
from disttrain_operator.core.workers.members import member_indices
from disttrain_operator.core.workload import (
    Change,
    DeleteWorkload,
    FinishWorkload,
    LabelJob,
    QueueState,
    ReleaseQuota,
    Request,
    SetPodsReady,
    ShrinkWorkload,
    SubmitWorkload,
    Workload,
)

WAIT_REASONS = frozenset({"Queued", "Preempted", "Evicted", "QueueUnavailable"})
"""The reasons of the Admitted condition while a job waits for Kueue."""
READY_REASONS = ("Started", "Recovered")
"""The reasons of a PodsReady condition that is True."""
_REPLACED = "WorkloadSliceReplaced"
_ADMISSION_PREFIX = "; admitted by ClusterQueue "


def find_admitted(observed: ObservedJob) -> Workload | None:
    """Return the Workload whose quota the job may use now."""
    queue = observed.queue
    if queue is None or queue.request is None:
        return None
    current = [w for w in queue.workloads if w.eviction is None and not _is_outdated(observed, queue.request, w)]
    if admitted := [w for w in current if w.is_admitted and w.finished is None]:
        return max(admitted, key=lambda workload: workload.granted)
    # Kueue finishes a Workload as soon as its replacement has quota, which can be before that one is admitted.
    replaced = {w.request.replaces for w in current if w.finished is None} if _is_started(observed) else set()
    return next((w for w in current if w.finished == _REPLACED and w.name in replaced), None)


def update_queue_warning(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Warn about a queue that is named in the wrong place, until the job ends."""
    if observed.ignored_queue is None or finish.is_finished(status):
        return clear_warnings(status, WarningType.QUEUE)
    return set_warning(status, WarningType.QUEUE, "QueueIgnored", observed.ignored_queue, now)


def _is_outdated(observed: ObservedJob, request: Request, workload: Workload) -> bool:
    """Return whether a Workload was made for another queue or other pods, or is too small and cannot grow."""
    if (workload.request.queue, workload.request.pod_digest) != (request.queue, request.pod_digest):
        return True
    if not workload.has_quota:
        return False
    if _has_topology(workload) and workload.request.count < request.count:
        return True  # For a larger Workload, Kueue would assign new places to the running pods.
    if not _is_started(observed):
        return workload.granted < (request.min_count or request.count)
    return observed.job.spec.min_workers is None and workload.granted < observed.job.spec.workers


def _has_topology(workload: Workload) -> bool:
    return workload.placement is not None and workload.placement.has_topology


def _is_started(observed: ObservedJob) -> bool:
    """Return whether the stored status allows the job to have pods."""
    status = observed.job.status
    return status.incarnation > 0 and not waiting.is_waiting(status) and not finish.was_suspended(status)


def _is_accepted(status: Status) -> bool:
    """Return whether nothing but Kueue keeps the job from running."""
    condition = find(status.conditions, ConditionType.ADMITTED)
    return condition is not None and (condition.status == "True" or condition.reason in WAIT_REASONS)


# The job


def wait_for_admission(observed: ObservedJob, status: Status, now: datetime) -> Plan | None:
    """Let the job wait without pods until Kueue admits it. Return None if it is admitted or has no queue."""
    queue = observed.queue
    if queue is None or (find_admitted(observed) is not None and (queue.is_labeled or _is_started(observed))):
        return None
    if (queue.request is None and not queue.workloads) or (not queue.is_installed and _is_started(observed)):
        return None
    if status.incarnation > 0:
        status = replace(progress.apply_reports(observed, now), start_time=None, restart_after=None)
    decision = waiting.wait(observed, status, *_describe_wait(queue), now)
    return decision if _is_accepted(observed.job.status) else replace(decision, requeue_at=now)


def _describe_wait(queue: QueueState) -> tuple[str, str]:
    if queue.request is None:
        return "Queued", "the job no longer names a queue, so it starts again outside of Kueue"
    name = f"queue {queue.request.queue}"
    if not queue.is_installed:
        return "QueueUnavailable", (
            f"the job names {name}, but the cluster does not serve Kueue's API kueue.x-k8s.io/v1beta2. Install Kueue, "
            "or submit the job without spec.queueName and the label kueue.x-k8s.io/queue-name"
        )
    if queue.error is not None:
        return "QueueUnavailable", f"cannot use {name}: {queue.error}"
    workloads = [w for w in queue.workloads if w.finished is None]
    detail = next((f": {w.pending_message}" for w in workloads if w.pending_message), "")
    message = f"waiting in {name} for {format_count(queue.request.count, 'pod')}{detail}"
    if (eviction := next((w.eviction for w in workloads if w.eviction is not None), None)) is None:
        return "Queued", message
    return "Preempted" if eviction[0] == "Preempted" else "Evicted", f"{message}. Kueue evicted the job: {eviction[1]}"


def limit_to_quota(observed: ObservedJob) -> ObservedJob:
    """Return the job as if it asked for no more pods than Kueue has granted. Standbys are left out first."""
    admitted = find_admitted(observed)
    spec = observed.job.spec
    if admitted is None or admitted.granted >= spec.workers + spec.standby:
        return observed
    workers = min(spec.workers, admitted.granted)
    spec = replace(spec, workers=workers, standby=admitted.granted - workers)
    return replace(observed, job=replace(observed.job, spec=spec))


def apply_admission(observed: ObservedJob, decision: Plan, now: datetime) -> Plan:
    """Give new pods the placement that Kueue has chosen, and name the admission in the Admitted condition."""
    queue = observed.queue
    admitted = find_admitted(observed)
    status = decision.status
    condition = find(status.conditions, ConditionType.ADMITTED)
    if queue is None or queue.request is None or admitted is None or condition is None or condition.status != "True":
        return decision
    if status.outputs:  # The upload pod has no quota, so Kueue would never lift its scheduling gate.
        return decision
    message = f"{condition.message.partition(_ADMISSION_PREFIX)[0]}{_ADMISSION_PREFIX}{admitted.cluster_queue}"
    if admitted.granted < queue.request.count:
        detail = queue.error or next((w.pending_message for w in queue.workloads if w.pending_message), None)
        message += f" for {admitted.granted} of {queue.request.count} pods{f': {detail}' if detail else ''}"
    if message != condition.message:
        status = set_job_condition(observed, status, ConditionType.ADMITTED, True, condition.reason, message, now)
    actions = (replace(a, placement=admitted.placement) if isinstance(a, CreatePod) else a for a in decision.actions)
    return replace(decision, status=status, actions=tuple(actions))


# Its Workloads


def list_changes(observed: ObservedJob) -> tuple[Change, ...]:
    """Return the changes to make to the job's Workloads.

    They follow from the stored status, so quota is never given back before the job has recorded that it waits.
    """
    queue = observed.queue
    job = observed.job
    if queue is None or not queue.is_installed or not queue.is_current:
        return ()
    if finish.is_finished(job.status) or job.status.outputs:  # An upload needs no devices, and may take long.
        reason = "Failed" if is_true(job.status.conditions, ConditionType.FAILED) else "Succeeded"
        return tuple(FinishWorkload(w, reason) for w in queue.workloads if w.finished is None)
    is_stopped = not _is_started(observed) and not finish.count_remaining_pods(observed)
    is_invalid = job.invalid is not None and finish.was_suspended(job.status)
    if queue.request is None or job.spec.suspend or is_invalid or not _is_accepted(job.status):
        return tuple(DeleteWorkload(w) for w in queue.workloads if is_stopped)
    label = () if queue.is_labeled else (LabelJob(queue.request.queue),)
    if (admitted := find_admitted(observed)) is not None:
        return (*label, *_maintain_admitted(observed, queue, queue.request, admitted))
    return (*label, *(_requeue(observed, queue, queue.request) if is_stopped else ()))


def _requeue(observed: ObservedJob, queue: QueueState, request: Request) -> Iterator[Change]:
    """Leave a job that has no pods with exactly one Workload, which waits in the queue."""
    usable = [
        w for w in queue.workloads if w.finished is None and not (w.has_quota and _is_outdated(observed, request, w))
    ]
    # An evicted Workload is kept, because it records Kueue's back-off and whether it was deactivated.
    kept = max(usable, key=lambda w: (w.eviction is not None, w.has_quota), default=None)
    if others := [w for w in queue.workloads if w is not kept]:
        yield from map(DeleteWorkload, others)
    elif kept is None or (not kept.has_quota and kept.request != request):
        yield SubmitWorkload(request, kept)
    elif kept.has_quota and kept.eviction is not None:
        yield ReleaseQuota(kept)


def _maintain_admitted(
    observed: ObservedJob, queue: QueueState, request: Request, admitted: Workload
) -> Iterator[Change]:
    """Report the readiness of the pods, and let the quota follow the size of the job."""
    if admitted.finished is not None:
        return
    other = next((w for w in queue.workloads if w is not admitted), None)
    wanted = None
    if admitted.granted < request.count and not _has_topology(admitted):
        wanted = replace(request, min_count=None, replaces=admitted.name)
    if other is not None and _is_surplus(other, wanted):
        yield DeleteWorkload(other)
    elif wanted is not None and (other is None or (not other.has_quota and other.request != wanted)):
        yield SubmitWorkload(wanted, other)

    in_use = max(finish.count_remaining_pods(observed), len(member_indices(observed.job)))
    count = max(request.count, in_use, admitted.request.min_count or 0)
    if count < admitted.granted:
        yield ShrinkWorkload(admitted, count)
    elif (reason := _select_pods_ready(observed, admitted.pods_ready)) and reason != admitted.pods_ready:
        yield SetPodsReady(admitted, reason)


def _is_surplus(other: Workload, wanted: Request | None) -> bool:
    """Return whether a Workload beside the admitted one is of no use. One with quota may be about to take over."""
    if other.finished is not None or other.eviction is not None:
        return True
    return other.is_admitted if other.has_quota else wanted is None


def _select_pods_ready(observed: ObservedJob, previous: str | None) -> str | None:
    """Return the reason for PodsReady. The members count, so an elastic job that has shrunk is ready."""
    status = observed.job.status
    alive = (pod for pod in group.member_pods(observed).values() if pod.exit is None and pod.lost is None)
    running = {pod.index for pod in alive if pod.running_seconds is not None or group.is_ready(pod)}
    if _is_started(observed) and running.union(status.finished).issuperset(member_indices(observed.job)):
        return "Recovered" if previous in ("WaitForRecovery", "Recovered") else "Started"
    return "WaitForRecovery" if previous in READY_REASONS else previous
