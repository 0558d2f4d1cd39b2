"""Decides whether the next incarnation continues with the state of surviving ranks.

Such ranks leave their state in memory and wait until the next group is complete. Then all ranks restart. The answer is
the same for all ranks of an incarnation, and is stored in `Status.joins_survivors`.

`fallback` decides when a join has failed.
"""

from __future__ import annotations

from disttrain_operator.core import group, progress, versions
from disttrain_operator.core.members import member_indices
from disttrain_operator.core.model import JobSnapshot, Pod, Status


def has_survivors(snapshot: JobSnapshot) -> bool:
    """Return whether any rank would outlive its group at the moment."""
    return any(map(_has_surviving_rank, group.member_pods(snapshot).values()))


def would_stop_lose_state(snapshot: JobSnapshot) -> bool:
    """Return whether the ranks have nowhere to save, and can leave their state in memory only after their next step."""
    return group.has_only_memory(snapshot.job) and progress.find_progress(snapshot) is None


def can_join_survivors(
    snapshot: JobSnapshot, status: Status, members: tuple[int, ...], pods_to_replace: tuple[str, ...] = ()
) -> bool:
    """Return whether a rank can carry its state into a group of `members`."""
    job = snapshot.job
    attached = status.instrumentation
    needs_checkpoint = job.spec.resize_needs_checkpoint or (attached is not None and not attached.can_resize)
    if needs_checkpoint and len(members) != len(member_indices(job)):
        return False
    joining = (pod for pod in snapshot.pods if pod.index in members and pod.uid not in pods_to_replace)
    if len(versions.index_by_build(joining)) > 1:
        return False  # The older pods will be replaced, so their ranks must save.
    pods = (p for p in group.member_pods(snapshot).values() if p.index in members and p.uid not in pods_to_replace)
    return any(map(_has_surviving_rank, pods))


def _has_surviving_rank(pod: Pod) -> bool:
    is_alive = pod.exit is None and pod.lost is None and not pod.deleting
    return is_alive and pod.report is not None and pod.report.surviving_ranks > 0
