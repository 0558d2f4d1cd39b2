"""Scores nodes by recent failures, so that new pods can prefer healthy nodes.

Scores are not stored. Each job records failures in `status.recovery.nodeFailures`, and the planner and the metrics add
up those of all jobs when needed. A failure's weight halves every hour. A failure that the program may have caused has a
lower weight, and the same job's worst score on another node is subtracted, so that a program that fails everywhere
counts against no node.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import JobSnapshot, NodeFailure

HALF_LIFE = timedelta(hours=1)
"""Bad hardware fails another job within the hour, while a rebooted node is used again the same day without any help.

Twice as many failures keep a node avoided only one hour longer.
"""
SUSPICIOUS_CLASSES = frozenset(
    {FailureClass.SIGNAL, FailureClass.HANG, FailureClass.STORAGE, FailureClass.DIVERGENCE, FailureClass.DEVICE}
)
"""How bad hardware, a bad driver or a bad mount appears from inside a pod."""
SHARED_FAILURE_CLASSES = SUSPICIOUS_CLASSES | {FailureClass.NODE, FailureClass.HARDWARE}
"""The classes that also affect the pods of other jobs."""
CERTAIN_WEIGHT = 1.0
"""The weight of a failure that only the node can have caused: it was lost, rejected a pod or has a faulty GPU."""
MAX_HARDWARE_NODES = 3
"""Other jobs avoid this many of a job's faulty nodes, the latest ones, because a program can cause or fake faults."""
SUSPICIOUS_WEIGHT = 0.4
"""The weight of any other failure. One stays below `AVOID_THRESHOLD`; two within two hours reach it."""
AVOID_THRESHOLD = 0.5
"""The score from which new pods avoid a node. A node that was lost once is avoided for an hour."""
MAX_AGE = 8 * HALF_LIFE
"""Older failures are dropped. Their weight is below 1 % of the original."""
MAX_RECORDED = 32
"""The number of failures that a job records. More in eight hours point to the program or an already avoided node."""
MAX_AVOIDED = 32
"""The number of nodes that a pod's affinity names. A preference against half of the cluster would be useless."""
ALL_NODES = "*"
"""The entry of `trustedNodes` that turns avoidance off."""


@dataclass(frozen=True, slots=True)
class NodeScore:
    """A node's current score and its number of recent failures."""

    node: str
    score: float
    failures: int

    @property
    def is_avoided(self) -> bool:
        """Whether new pods avoid the node."""
        return self.score >= AVOID_THRESHOLD

    @property
    def avoided_for(self) -> timedelta:
        """How long the node remains avoided if it has no further failures."""
        return HALF_LIFE * max(0.0, math.log2(self.score / AVOID_THRESHOLD)) if self.score > 0 else timedelta(0)


def record_failure(failures: tuple[NodeFailure, ...], new: NodeFailure, now: datetime) -> tuple[NodeFailure, ...]:
    """Append a failure, and drop those beyond `MAX_AGE` and `MAX_RECORDED`."""
    recent = (f for f in failures if now - f.at < MAX_AGE)
    return (*recent, new)[-MAX_RECORDED:]


def list_shared_failures(failures: tuple[NodeFailure, ...]) -> tuple[NodeFailure, ...]:
    """Return the failures that count against a node. The others only make their own job try another one."""
    return tuple(f for f in failures if f.failure_class in SHARED_FAILURE_CLASSES)


def score_nodes(
    jobs: Iterable[tuple[NodeFailure, ...]],
    now: datetime,
    trusted_nodes: frozenset[str] = frozenset(),
    own_failures: tuple[NodeFailure, ...] = (),
) -> list[NodeScore]:
    """Return the nodes that have a positive score, highest first.

    Args:
        jobs: The failures recorded by each job. Only `SHARED_FAILURE_CLASSES` count.
        now: The time at which the weights are evaluated.
        trusted_nodes: Nodes to leave out.
        own_failures: The failures of the job whose pods are to be placed. All classes count.
    """
    scores: dict[str, float] = defaultdict(float)
    counts: Counter[str] = Counter()
    shared = map(list_shared_failures, jobs)
    for failures in (own_failures, *shared):
        recent = tuple(f for f in failures if now - f.at < MAX_AGE)
        max_faulty = MAX_RECORDED if failures is own_failures else MAX_HARDWARE_NODES
        for node, score in _score_one_job(recent, max_faulty, now).items():
            scores[node] += score
        counts.update(f.node for f in recent)
    if ALL_NODES in trusted_nodes:
        return []
    nodes = (node for node, score in scores.items() if score > 0 and node not in trusted_nodes)
    return sorted((NodeScore(n, scores[n], counts[n]) for n in nodes), key=lambda s: (-s.score, s.node))


def list_avoided_scores(snapshot: JobSnapshot, own_failures: tuple[NodeFailure, ...], now: datetime) -> list[NodeScore]:
    """Return the scores that reach the threshold if the snapshot's job has recorded `own_failures`."""
    scores = score_nodes(snapshot.other_node_failures, now, snapshot.trusted_nodes, own_failures)
    return [score for score in scores if score.is_avoided]


def find_nodes_to_avoid(snapshot: JobSnapshot, now: datetime) -> tuple[str, ...]:
    """Return the names of the nodes that the job's new pods should avoid, worst first."""
    if not snapshot.job.spec.avoid_unhealthy_nodes:
        return ()
    scored = (score.node for score in list_avoided_scores(snapshot, snapshot.job.status.node_failures, now))
    # Nodes are named only where necessary, because some autoscalers add no node for a pod that names any.
    unhealthy = sorted(node for node, problem in snapshot.unhealthy_nodes.items() if not problem.blocks_scheduling)
    return tuple(dict.fromkeys((*scored, *unhealthy)))[:MAX_AVOIDED]


def _score_one_job(failures: tuple[NodeFailure, ...], max_faulty: int, now: datetime) -> dict[str, float]:
    certain: dict[str, float] = defaultdict(float)
    suspicious: dict[str, float] = defaultdict(float)
    faulty = dict.fromkeys(f.node for f in reversed(failures) if f.failure_class is FailureClass.HARDWARE)
    blamed = list(faulty)[:max_faulty]
    for f in failures:
        decay = 0.5 ** (max(timedelta(0), now - f.at) / HALF_LIFE)
        # A pod that could not start counts only for its own job, whose next pod should try another node.
        is_certain = f.failure_class in (FailureClass.NODE, FailureClass.IMAGE)
        if is_certain or (f.failure_class is FailureClass.HARDWARE and f.node in blamed):
            certain[f.node] += CERTAIN_WEIGHT * decay
        elif f.failure_class is not FailureClass.HARDWARE:
            suspicious[f.node] += SUSPICIOUS_WEIGHT * decay
    return {n: certain[n] + max(0.0, suspicious[n] - _max_elsewhere(suspicious, n)) for n in {*certain, *suspicious}}


def _max_elsewhere(scores: dict[str, float], node: str) -> float:
    return max((score for other, score in scores.items() if other != node), default=0.0)
