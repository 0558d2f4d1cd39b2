"""Decides whether the next incarnation expects a snapshot in the memory of its pods.

The answer is stored in `Status.snapshot_use`. It only selects how the ranks are started: they find out by themselves
whether a snapshot is complete and fits their group. `fallback` decides when a snapshot has failed.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_operator.core.model import ObservedJob, Pod, SnapshotUse, Status
from disttrain_operator.core.workers import group, program
from disttrain_operator.core.workers.members import member_indices


def has_snapshot(pod: Pod) -> bool:
    """Return whether a pod holds a part of a snapshot, and will still exist for the next group."""
    return _is_staying(pod) and pod.report is not None and pod.report.has_snapshot


def takes_snapshots(pod: Pod) -> bool:
    """Return whether the pod's ranks are in a training call that takes a snapshot before it stops."""
    return pod.report is not None and program.takes_snapshots(pod.report.instrumentation)


def choose_snapshot_use(
    observed: ObservedJob, status: Status, members: tuple[int, ...], pods_to_replace: tuple[str, ...] = ()
) -> SnapshotUse | None:
    """Return EXPECTED if a group of `members` should be able to continue from a snapshot, unless it is rejected."""
    if is_rejection_pending(observed):
        return SnapshotUse.REJECTED
    job = observed.job
    attached = status.instrumentation
    if attached is None or not program.takes_snapshots(attached) or group.drops_memory(replace(job, status=status)):
        return None
    if (job.spec.resize_needs_checkpoint or not attached.can_resize) and len(members) != len(member_indices(job)):
        return None
    pods = (p for p in group.member_pods(observed).values() if p.index in members and p.uid not in pods_to_replace)
    return SnapshotUse.EXPECTED if any(map(_may_have_snapshot, pods)) else None


def is_rejection_pending(observed: ObservedJob) -> bool:
    """Return whether the pods may still hold a rejected snapshot, which they drop only when their ranks start."""
    status = observed.job.status
    if status.snapshot_use is not SnapshotUse.REJECTED or not group.is_reforming(status):
        return False
    # The ranks may have trained while no operator was watching.
    reports = (pod.report for pod in observed.pods if pod.report is not None and pod.report.has_snapshot)
    return not any(r.incarnation == status.incarnation and r.state is not AgentState.IDLE for r in reports)


def _may_have_snapshot(pod: Pod) -> bool:
    """Count a pod that still trains, because a snapshot alone causes no report, and a stop takes one."""
    is_running = pod.report is not None and pod.report.state is AgentState.RUNNING
    return has_snapshot(pod) or (is_running and _is_staying(pod) and takes_snapshots(pod))


def _is_staying(pod: Pod) -> bool:
    return pod.exit is None and pod.lost is None and not pod.deleting
