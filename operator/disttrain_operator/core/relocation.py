"""Decides which workers must leave their nodes, and whether the job can afford that.

Only the scheduler knows whether there is room elsewhere. So `group` first adds one pod, which may not use an unhealthy
node, and the job trains on until that pod is ready. The worker is then deleted as in a drain, and the new pod takes its
place like any standby. Nothing is stored, so a move is called off when the node recovers.
"""

from __future__ import annotations

from disttrain_contract.messages import RecoveryMode
from disttrain_operator.core import admission, program
from disttrain_operator.core.model import JobSnapshot, Pod


def describe_reason_to_leave(snapshot: JobSnapshot, pod: Pod) -> str | None:
    """Return why a pod must leave its node, or None if it may stay."""
    problem = snapshot.unhealthy_nodes.get(pod.node or "")
    if problem is None or not snapshot.job.spec.avoid_unhealthy_nodes:
        return None
    return f"node {pod.node} of pod {pod.name} has {problem}"


def describe_obstacle(snapshot: JobSnapshot) -> str | None:
    """Return why the job's workers are not moved, or None if training can resume after a move."""
    job = admission.apply_claim_access_modes(snapshot.job, snapshot.claim)
    spec = job.spec
    if spec.claim is not None and "ReadWriteMany" not in spec.claim.access_modes:
        return f"claim {spec.claim.name} is not ReadWriteMany"
    if spec.queue is not None and not spec.standby:
        return "its quota in Kueue has no room for another pod. Set spec.standby"
    if not program.is_managed(spec, job.status):
        recoveries = filter(None, (*job.status.earlier_recoveries, job.status.last_recovery))
        if spec.claim is not None or any(recovery.source == "script" for recovery in recoveries):
            return None  # As after an eviction, the script resumes from its own checkpoint.
        return "the job has no spec.checkpoint.volume, so the script may start over. Delete the pod to move it anyway"
    attached = job.status.instrumentation or program.TASK
    is_replicated = len(job.status.members) > 1 and spec.ranks_per_replica == 1 and not spec.resize_needs_checkpoint
    if is_replicated and attached.recovery is RecoveryMode.IN_PROCESS:
        return None
    if spec.claim is None or any(pod.report is not None and pod.report.checkpoint_problem for pod in snapshot.pods):
        return "its state cannot be saved to spec.checkpoint.volume"
    return None
