"""Decides whether the next incarnation of a command joins surviving ranks.

A replacement for a rank of an unchanged script runs that script from the top, while the survivors wait inside their
training loop. They then leave their state in memory and restart.
The answer is the same for all ranks of an incarnation, and is stored in `Status.joins_survivors`.

`fallback` decides when a join has failed.
"""

from __future__ import annotations

from disttrain_operator.core import group
from disttrain_operator.core.members import member_indices
from disttrain_operator.core.model import JobSnapshot, Pod, Status


def has_in_process_ranks(snapshot: JobSnapshot) -> bool:
    """Return whether ranks outlive their group at the moment. Those of a task always do."""
    pods = group.member_pods(snapshot).values()
    return snapshot.job.spec.runs_task or any(_has_survivors(pod) for pod in pods)


def can_join_survivors(
    snapshot: JobSnapshot, status: Status, members: tuple[int, ...], pods_to_replace: tuple[str, ...] = ()
) -> bool:
    """Return whether a rank of a command can carry its state into a group of `members`.

    One such rank is enough, because the agents restart all others.
    """
    job = snapshot.job
    attached = status.instrumentation
    is_resized = len(members) != len(member_indices(job))
    if job.spec.runs_task or (is_resized and attached is not None and not attached.can_resize):
        return False
    pods = (p for p in group.member_pods(snapshot).values() if p.index in members and p.uid not in pods_to_replace)
    return any(_has_survivors(pod) for pod in pods)


def _has_survivors(pod: Pod) -> bool:
    is_alive = pod.exit is None and pod.lost is None and not pod.deleting
    return is_alive and pod.report is not None and pod.report.in_process_ranks > 0
