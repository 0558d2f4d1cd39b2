"""Keeps a label on the pod of rank 0, which has another name after a move, a resize or the promotion of a standby.

A pod that is created for rank 0 has the label from the start, so a job without such an event needs no write.
"""

from __future__ import annotations

from collections.abc import Iterable

from disttrain_operator.core.actions import LabelRankZero
from disttrain_operator.core.model import Job, Pod
from disttrain_operator.core.workers.members import member_indices


def has_rank_zero(job: Job, index: int) -> bool:
    """Return whether the worker with this index runs rank 0, or is going to."""
    return member_indices(job)[0] == index


def list_label_changes(job: Job, pods: Iterable[Pod]) -> list[LabelRankZero]:
    """Return an action for each pod whose label disagrees with the job's stored status."""
    wrong = (pod for pod in pods if not pod.foreign and pod.has_rank_zero_label != has_rank_zero(job, pod.index))
    return [LabelRankZero(pod.name, pod.uid, not pod.has_rank_zero_label) for pod in wrong]
