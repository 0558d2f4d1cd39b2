"""Decides from recent failures which nodes new pods avoid. `avoidance` applies that to the pods.

Each job writes its evidence to `status.recovery.nodeFailures`. The operator copies it into the `NodeHistory`, which
outlives the job, and of which only confirmed failures count. A program can fake any failure, even the silence of a lost
node. A record therefore counts only for its own namespace, unless Kubernetes or another namespace agrees.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.actions import Event
from disttrain_operator.core.model import Evidence, NodeFailure, NodeHistory, NodeRecord, ObservedJob, Status

HALF_LIFE = timedelta(hours=1)
"""Bad hardware fails another job within the hour, while a rebooted node is used again the same day without any help.

Twice as many failures keep a node avoided only one hour longer.
"""
AVOID_THRESHOLD = 0.5
MAX_AGE = 8 * HALF_LIFE
"""Older failures are dropped. Their weight is below 1 % of the original."""
NOT_READY_DELAY = timedelta(minutes=5)
"""How much later than a job Kubernetes may notice a lost node. It usually takes 50 s."""
MAX_AGREED_NODES = 3
"""The number of nodes that all jobs avoid only because namespaces agree. One tenant may own several namespaces."""
MAX_RECORDED = 32
"""The number of failures that a job records. More in eight hours point to the program or an already avoided node."""
MAX_REPEATS = 2
"""The number of failures with the same node, class and evidence that a job records. `NodeHistory` has earlier ones."""
MAX_RECORDS = 512
"""The number of records of all namespaces, which take about 80 KB."""
MAX_AVOIDED = 32
"""The number of nodes that a pod's affinity names. A preference against half of the cluster would be useless."""
ALL_NODES = "*"
"""Stands for every node in `trustedNodes` and in `NodeHistory.cleared`."""
ALL_NAMESPACES = "*"


@dataclass(frozen=True, slots=True)
class NodeScore:
    """The weight of a node's recent failures for the jobs of one namespace, or of `ALL_NAMESPACES`."""

    node: str
    namespace: str
    score: float

    @property
    def is_avoided(self) -> bool:
        """Whether new pods avoid the node."""
        return self.score >= AVOID_THRESHOLD

    @property
    def avoided_for(self) -> timedelta:
        """How long the node remains avoided if it has no further failures."""
        return HALF_LIFE * math.log2(self.score / AVOID_THRESHOLD) if self.is_avoided else timedelta(0)


# Records


def record_failure(failures: tuple[NodeFailure, ...], new: NodeFailure, now: datetime) -> tuple[NodeFailure, ...]:
    """Append a failure, and drop the failures beyond `MAX_AGE`, `MAX_REPEATS` and `MAX_RECORDED`."""
    recent = [*(f for f in failures if now - f.at < MAX_AGE), new]
    for repeat in [f for f in recent if replace(f, at=new.at) == new][:-MAX_REPEATS]:
        recent.remove(repeat)
    return tuple(recent[-MAX_RECORDED:])


def list_records(namespace: str, status: Status) -> list[NodeRecord]:
    """Return the evidence of a job that concerns other jobs. Kubernetes may yet confirm the loss of a silent pod."""
    shared = Evidence.CONFIRMED, Evidence.WITHDRAWN
    failures = (f for f in status.node_failures if f.evidence in shared or f.failure_class is FailureClass.NODE)
    return [NodeRecord(namespace, f) for f in failures]


def is_confirmed(record: NodeRecord) -> bool:
    """Return whether a record counts against its node."""
    return record.was_not_ready or record.failure.evidence is Evidence.CONFIRMED


def add_records(history: NodeHistory, records: Iterable[NodeRecord], now: datetime) -> NodeHistory:
    """Add records, and drop the expired, cleared and excess ones. Adding one twice changes nothing."""
    current = (r for r in (*history.records, *records) if _is_current(r.failure, history, now))
    unique: dict[object, tuple[int, NodeRecord]] = {}
    counts: Counter[str] = Counter()
    for record in sorted(current, key=_rank_record, reverse=True):
        key = (record.namespace, record.failure.node, record.failure.failure_class, record.failure.at)
        if key not in unique:
            counts[record.namespace] += 1
            unique[key] = (counts[record.namespace], record)
    # The namespaces take turns, so that a tenant with many records cannot displace the records of the others.
    kept = sorted(unique.values(), key=lambda entry: entry[0])[:MAX_RECORDS]
    cleared = {node: min(at, now) for node, at in history.cleared.items() if now - at < MAX_AGE}
    return NodeHistory(tuple(record for _, record in kept), cleared)


def corroborate_losses(history: NodeHistory, not_ready: Set[str], now: datetime) -> NodeHistory:
    """Mark the recent losses of the nodes that Kubernetes reports as not ready."""

    def is_corroborated(f: NodeFailure) -> bool:
        return f.failure_class is FailureClass.NODE and f.node in not_ready and now - f.at < NOT_READY_DELAY

    records = (replace(r, was_not_ready=True) if is_corroborated(r.failure) else r for r in history.records)
    return replace(history, records=tuple(records))


def clear_node(history: NodeHistory, node: str, now: datetime) -> NodeHistory:
    """Remove the records of a node or of `ALL_NODES`, and keep the jobs' statuses from bringing them back."""
    at = max([now, *(r.failure.at for r in history.records)])  # The administrator's clock may be behind.
    records = tuple(r for r in history.records if node not in (ALL_NODES, r.failure.node))
    return NodeHistory(records, {**history.cleared, node: at})


def _rank_record(record: NodeRecord) -> tuple[bool, bool, bool, datetime, str, str, str]:
    f = record.failure
    is_withdrawn = f.evidence is Evidence.WITHDRAWN  # It replaces the record that it was made from.
    return is_withdrawn, record.was_not_ready, is_confirmed(record), f.at, f.node, f.failure_class, record.namespace


def _is_current(failure: NodeFailure, history: NodeHistory, now: datetime) -> bool:
    cleared = (history.cleared.get(name) for name in (failure.node, ALL_NODES))
    return now - failure.at < MAX_AGE and all(at is None or at < failure.at for at in cleared)


# Scores


def score_nodes(history: NodeHistory, now: datetime, trusted_nodes: Set[str] = frozenset()) -> list[NodeScore]:
    """Return the positive scores for each namespace and for `ALL_NAMESPACES`, highest first."""
    records = [r for r in history.records if is_confirmed(r) and _is_current(r.failure, history, now)]
    records = [r for r in records if trusted_nodes.isdisjoint((ALL_NODES, r.failure.node))]
    by_namespace: dict[str, list[NodeFailure]] = defaultdict(list)
    for record in records:
        by_namespace[record.namespace].append(record.failure)
    scores = [
        NodeScore(node, namespace, score)
        for namespace, failures in by_namespace.items()
        for node, score in _weigh_failures(failures, now).items()
    ]
    shared = _weigh_failures([r.failure for r in records if r.was_not_ready], now)
    for score, node in _list_agreements(s for s in scores if shared.get(s.node, 0.0) < AVOID_THRESHOLD):
        shared[node] = max(score, shared.get(node, 0.0))
    scores += (NodeScore(node, ALL_NAMESPACES, score) for node, score in shared.items())
    return sorted((s for s in scores if s.score > 0), key=lambda s: (-s.score, s.node, s.namespace))


def _list_agreements(scores: Iterable[NodeScore]) -> list[tuple[float, str]]:
    """Return the second-highest score of the worst nodes, which no namespace can raise by itself."""
    by_node: dict[str, list[float]] = defaultdict(list)
    for score in scores:
        by_node[score.node].append(score.score)
    agreed = ((sorted(values)[-2], node) for node, values in by_node.items() if len(values) > 1)
    return sorted(agreed, reverse=True)[:MAX_AGREED_NODES]


def _weigh_failures(failures: Iterable[NodeFailure], now: datetime) -> dict[str, float]:
    scores: dict[str, float] = defaultdict(float)
    for f in failures:
        scores[f.node] += 0.5 ** (max(timedelta(0), now - f.at) / HALF_LIFE)
    return scores


# One job


def list_departures(observed: ObservedJob, now: datetime) -> list[NodeFailure]:
    """Return the failures for which the job has left a node within `HALF_LIFE`, newest first."""
    return [
        f
        for f in reversed(observed.job.status.node_failures)
        if f.evidence in (Evidence.LEFT, Evidence.CONFIRMED)
        and now - f.at < HALF_LIFE
        and _is_current(f, observed.node_history, now)
        and observed.trusted_nodes.isdisjoint((ALL_NODES, f.node))
    ]


def find_nodes_to_avoid(observed: ObservedJob, now: datetime) -> tuple[str, ...]:
    """Return the names of the nodes that the job's new pods should avoid, worst first."""
    if not observed.job.spec.avoid_unhealthy_nodes:
        return ()
    left = (f.node for f in list_departures(observed, now))
    scored = (score.node for score in _list_avoided_scores(observed, observed.job.status, now))
    # Nodes are named only where necessary, because some autoscalers add no node for a pod that names any.
    unhealthy = sorted(node for node, problem in observed.unhealthy_nodes.items() if not problem.blocks_scheduling)
    return tuple(dict.fromkeys((*left, *scored, *unhealthy)))[:MAX_AVOIDED]


def list_events(observed: ObservedJob, status: Status, now: datetime) -> Iterator[Event]:
    """Yield an event for each node that the new status makes other jobs avoid, or clears again."""
    if status.node_failures == observed.job.status.node_failures:
        return
    for f in status.node_failures:
        if f.evidence is Evidence.WITHDRAWN and f not in observed.job.status.node_failures:
            yield Event(
                "NodeCleared", f"the fault ({f.failure_class}) has followed the job, so {f.node} is not its cause"
            )
    known = {(score.node, score.namespace) for score in _list_avoided_scores(observed, observed.job.status, now)}
    for score in sorted(_list_avoided_scores(observed, status, now), key=lambda each: each.namespace != ALL_NAMESPACES):
        classes = ", ".join(sorted({f.failure_class for f in status.node_failures if f.node == score.node}))
        if classes and known.isdisjoint({(score.node, score.namespace), (score.node, ALL_NAMESPACES)}):
            known.add((score.node, score.namespace))
            minutes = max(1, round(score.avoided_for.total_seconds() / 60))
            jobs = "all namespaces" if score.namespace == ALL_NAMESPACES else f"namespace {score.namespace}"
            effect = f"for the next {minutes} min, new worker pods in {jobs} use other nodes if they can"
            problem = "was lost" if classes == FailureClass.NODE else f"has had failures ({classes})"
            yield Event("NodeAvoided", f"node {score.node} {problem}: {effect}", warning=True)


def _list_avoided_scores(observed: ObservedJob, status: Status, now: datetime) -> list[NodeScore]:
    namespace = observed.job.namespace
    history = add_records(observed.node_history, list_records(namespace, status), now)
    scores = score_nodes(history, now, observed.trusted_nodes)
    return [score for score in scores if score.is_avoided and score.namespace in (namespace, ALL_NAMESPACES)]
