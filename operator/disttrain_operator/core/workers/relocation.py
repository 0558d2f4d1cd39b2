"""Decides which workers must leave their nodes, and whether the job can afford that.

Only the scheduler knows whether there is room elsewhere. So `group` first adds one pod, which may not use an unhealthy
node, and the job trains on until that pod is ready. The worker is then deleted as in a drain, and the new pod takes its
place like any standby. Nothing is stored, so a move is called off when the node recovers. A straggler that
`status.replacement` names moves in the same way. After a failure, `replacement` uses such pods while the group waits.

An evicted worker gets such a pod too. It is already terminating, so its agent holds SIGTERM back from the ranks for as
long as `membership.answer_sigterms` allows.
"""

from __future__ import annotations

from disttrain_contract.env import compute_stop_seconds, estimate_handover_seconds
from disttrain_contract.failures import FailureClass
from disttrain_operator.core import admission
from disttrain_operator.core.model import ObservedJob, Pod, Replacement, Status
from disttrain_operator.core.workers import program, silence
from disttrain_operator.core.workers.members import find_bucket_problem, find_remote_copy, has_incomplete_state

SHORTEST_NOTICE_SECONDS = 30
"""A spot node may be gone this soon after its pods are evicted, whatever their grace period is."""
MAX_REPEATED_SECONDS = 30
"""How much training a handover may put at risk by lasting longer than that."""
STOP_MARGIN_SECONDS = 2
UNMEASURED_SHARE = 0.25
"""The share of the grace period that is kept for a save or a step of unknown length, if others have the state too."""


def get_blocking_request(status: Status) -> Replacement | None:
    """Return the replacement for which the group waits. A straggler trains on until its successor is ready."""
    request = status.replacement
    return request if request is not None and request.failure_class is not FailureClass.STRAGGLER else None


def find_nodes_to_leave(observed: ObservedJob) -> frozenset[str]:
    """Return the nodes on which a pod cannot take the place of a member that leaves."""
    request = observed.job.status.replacement
    requested = request.excluded_nodes if request is not None else ()
    return frozenset((*observed.unhealthy_nodes, *requested, *silence.find_nodes_to_leave(observed)))


def describe_obstacle_to_successors(observed: ObservedJob) -> str | None:
    """Return why no pod can be added beside the members that are replaced after a failure, or None if it may work."""
    job = admission.apply_claim_access_modes(observed.job, observed.claim)
    claim, request = job.spec.claim, job.status.replacement
    if claim is not None and "ReadWriteMany" not in claim.access_modes:
        if "ReadWriteOncePod" in claim.access_modes:
            return f"claim {claim.name} is ReadWriteOncePod"
        if request is not None and request.excluded_nodes:
            return f"claim {claim.name} is not ReadWriteMany, so that no pod can start on another node"
    return "its quota in Kueue has no room for another pod (see spec.standby)" if job.spec.queue is not None else None


def describe_reason_to_leave(observed: ObservedJob, pod: Pod) -> str | None:
    """Return why a pod of a running group must leave its node, or None if it may stay."""
    request = observed.job.status.replacement
    if request is not None and request.failure_class is FailureClass.STRAGGLER and pod.uid in request.pods:
        return request.reason
    return describe_node_problem(observed, pod)


def describe_node_problem(observed: ObservedJob, pod: Pod) -> str | None:
    """Return the condition or taint for which a pod must leave its node, if there is one."""
    problem = observed.unhealthy_nodes.get(pod.node or "")
    if problem is None or not observed.job.spec.avoid_unhealthy_nodes:
        return None
    return f"node {pod.node} of pod {pod.name} has {problem.description}"


def describe_obstacle(observed: ObservedJob) -> str | None:
    """Return why the job's workers are not moved, or None if training can resume after a move."""
    job = admission.apply_claim_access_modes(observed.job, observed.claim)
    spec = job.spec
    if spec.claim is not None and "ReadWriteMany" not in spec.claim.access_modes:
        return f"claim {spec.claim.name} is not ReadWriteMany"
    if find_bucket_problem(observed) is not None:
        return "its files cannot be uploaded to the bucket; see the RemoteCopy warning"
    if has_incomplete_state(observed):
        return "a restart would lose a part of its state; see the condition Recoverable"
    if spec.queue is not None and not spec.standby:
        return "its quota in Kueue has no room for another pod. Set spec.standby"
    if not program.is_managed(spec, job.status):
        recoveries = filter(None, (*job.status.earlier_recoveries, job.status.last_recovery))
        if spec.has_storage or any(recovery.source == "script" for recovery in recoveries):
            return None  # As after an eviction, the script resumes from its own checkpoint.
        return "the job has no spec.checkpoint.volume, so the script may start over. Delete the pod to move it anyway"
    if _is_state_replicated(observed):
        return None
    if not spec.has_storage or any(pod.report is not None and pod.report.checkpoint_problem for pod in observed.pods):
        return "its state cannot be saved" + ("" if spec.is_remote_only else " to spec.checkpoint.volume")
    if spec.is_remote_only and not job.status.is_uploaded and find_remote_copy(observed) is None:
        return "no checkpoint has reached the bucket yet"  # The first upload may outlast the grace period.
    return None


def compute_handover_seconds(observed: ObservedJob, status: Status, pod: Pod) -> int:
    """Return how long an evicted worker can train and still finish its step and save. 0 if that is not known."""
    spec = observed.job.spec
    speed = (status.progress.steps_per_second if status.progress is not None else None) or observed.steps_per_second
    save_seconds = status.checkpoint.seconds if status.checkpoint is not None else 0.0
    is_replicated = _is_state_replicated(observed)
    is_measured = speed > 0 and save_seconds > 0 and not spec.is_remote_only  # Uploads are not timed.
    if spec.syncs_periodically or not (is_measured or is_replicated):
        return 0
    grace = min(spec.grace_seconds, pod.grace_seconds)
    # The last snapshot needs this pod. If its node goes early, the job returns to the one that the others hold.
    may_lose_pod = is_replicated and _has_frequent_snapshots(status, speed)
    available = compute_stop_seconds(grace if may_lose_pod else min(grace, SHORTEST_NOTICE_SECONDS))
    # An earlier save may be in progress, and the ranks may agree on the stop only in the next step.
    needed = 2 * save_seconds + (2 / speed if speed > 0 else 0) + STOP_MARGIN_SECONDS
    if status.snapshot is not None:  # A stop gives half of its time to a transfer that is still in progress.
        needed += 2 * estimate_handover_seconds(status.snapshot.pause_seconds, status.snapshot.transfer_seconds or 0.0)
    needed += 0 if is_measured else UNMEASURED_SHARE * available
    return int(available - needed) if 0 < needed < available else 0


def _has_frequent_snapshots(status: Status, steps_per_second: float) -> bool:
    """Return whether a lost pod would repeat at most `MAX_REPEATED_SECONDS` of training."""
    if (newest := status.snapshot) is None:
        return False
    if newest.every_steps is not None:
        return newest.every_steps <= max(1, MAX_REPEATED_SECONDS * steps_per_second)
    return newest.every_seconds is not None and newest.every_seconds <= MAX_REPEATED_SECONDS


def _is_state_replicated(observed: ObservedJob) -> bool:
    """Return whether the other pods have all of a worker's state once the ranks have stopped."""
    status = observed.job.status
    return len(status.members) > 1 and program.takes_snapshots(status.instrumentation)
