"""Keeps new pods off avoided nodes where a preference is not enough, but never keeps a job from running.

A user's own preference can outweigh ours, and KAI ignores all preferences. So a pod gets a required node affinity
against the nodes that its job has left, and under KAI against all avoided nodes. If it then stays unscheduled, the
status records a `Waiver`, and the pod is created again with fewer barred nodes. `plan` calls this after its decision.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Action, CreatePod, DeletePod, Event, Plan
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.lifecycle import gang
from disttrain_operator.core.model import GangScheduler, ObservedJob, Pod, Waiver
from disttrain_operator.core.recovery import replacement
from disttrain_operator.core.workers import group, node_health
from disttrain_operator.core.workers.members import member_indices

TIMEOUT = timedelta(seconds=30)
"""How long a pod waits for another node. An autoscaler announces a new node within that time."""
NOT_READY_TIME = timedelta(seconds=60)
"""How long Kubernetes may take to notice a lost node. Until then, the scheduler would put a new pod on it."""


def bar_nodes(observed: ObservedJob, decision: Plan, now: datetime) -> Plan:
    """Bar nodes for the decision's new pods, and replace the unscheduled pods that are barred from too many."""
    old, status = observed.job.status, decision.status
    is_placed = is_true(status.conditions, ConditionType.RUNNING) and all(pod.node for pod in observed.pods)
    is_settled = status.waiver is not None and is_placed and not group.missing_indices(observed)
    if is_settled or (status.recoveries, status.node_failures) != (old.recoveries, old.node_failures):
        decision = replace(decision, status=replace(status, waiver=None))
    pending = _list_pending_pods(observed)
    if status.gang.releases > old.gang.releases:  # The gang's timeout may be shorter than `TIMEOUT`.
        return _waive(observed, decision, pending, now)
    creates_pods = any(isinstance(a, CreatePod) and a.avoid for a in decision.actions)
    if status is old or decision.requeue_at == now or not (pending or creates_pods):
        return decision

    barred = _find_barred_nodes(observed, old.waiver, now)
    actions: list[Action] = [
        replace(a, barred=barred.get(a.index, ())) if isinstance(a, CreatePod) else a for a in decision.actions
    ]
    deleted = {a.uid for a in actions if isinstance(a, DeletePod)}
    outdated = [pod for pod in pending if _is_barred_from_more(pod, barred)]
    actions += (DeletePod(pod.name, pod.uid) for pod in outdated if pod.uid not in deleted)
    # An overdue pod is checked again, because records expire and are cleared.
    checks = (at if (at := _compute_deadline(observed, pod, now)) > now else now + TIMEOUT for pod in pending)
    decision = replace(decision, actions=tuple(actions), requeue_at=timing.earliest(decision.requeue_at, *checks))
    if outdated or gang.expects_node(observed, now):
        return decision
    return _waive(observed, decision, _list_overdue_pods(observed, now), now)


def has_overdue_member(observed: ObservedJob, now: datetime) -> bool:
    """Return whether a member is about to get a waiver, unless `ObservedJob.scale_ups` announces a node."""
    return any(pod.index in member_indices(observed.job) for pod in _list_overdue_pods(observed, now))


def _waive(observed: ObservedJob, decision: Plan, pods: list[Pod], now: datetime) -> Plan:
    """Record the smallest waiver that allows one of these pods another node."""
    if not pods or observed.job.status.waiver is Waiver.ALL:
        return decision
    for waiver in Waiver:
        barred = _find_barred_nodes(observed, waiver, now)
        if (pod := next((pod for pod in pods if _is_barred_from_more(pod, barred)), None)) is not None:
            nodes = ", ".join(node for node in pod.barred_nodes if node not in barred[pod.index])
            message = f"no other node has room for pod {pod.name}, so it may use {nodes} despite recent failures there"
            events = (*decision.events, Event("NodeAvoidanceWaived", message, warning=True))
            return Plan(status=replace(decision.status, waiver=waiver), events=events, requeue_at=now, reason=message)
    return decision


def _find_barred_nodes(observed: ObservedJob, waiver: Waiver | None, now: datetime) -> dict[int, tuple[str, ...]]:
    """Return the nodes that a new pod may not use, by worker index."""
    avoided = node_health.find_nodes_to_avoid(observed, now)
    members = [pod for pod in group.member_pods(observed).values() if pod.node and not pod.deleting]
    # A job that has had to return to a node may add pods there.
    barred = {
        f.node
        for f in node_health.list_departures(observed, now)
        if not any(pod.node == f.node and pod.created is not None and pod.created > f.at for pod in members)
    }
    if len(observed.node_sizes) == 1:  # The operator runs there too, so only the pod was lost.
        barred -= {f.node for f in observed.job.status.node_failures if f.failure_class is FailureClass.NODE}
    if observed.gang.scheduler is GangScheduler.KAI and waiver is None:
        barred |= set(avoided) - {pod.node for pod in members}
    by_index = dict.fromkeys(group.desired_indices(observed), tuple(node for node in avoided if node in barred))
    # The job trains without its other pods, so they have no reason to return to a faulty node.
    return by_index | dict.fromkeys(member_indices(observed.job) if waiver is Waiver.ALL else (), ())


def _is_barred_from_more(pod: Pod, barred: dict[int, tuple[str, ...]]) -> bool:
    return pod.index in barred and not set(pod.barred_nodes).issubset(barred[pod.index])


def _list_pending_pods(observed: ObservedJob) -> list[Pod]:
    return [pod for pod in observed.pods if pod.barred_nodes and not (pod.node or pod.foreign or pod.deleting)]


def _list_overdue_pods(observed: ObservedJob, now: datetime) -> list[Pod]:
    unscheduled = (pod for pod in _list_pending_pods(observed) if gang.is_unscheduled(observed.job, pod))
    return [pod for pod in unscheduled if _compute_deadline(observed, pod, now) <= now]


def _compute_deadline(observed: ObservedJob, pod: Pod, now: datetime) -> datetime:
    # A successor must get its waiver before `replacement` concludes that there is no room.
    is_successor = observed.job.status.replacement is not None and pod.index not in member_indices(observed.job)
    deadline = (pod.created or now) + (replacement.ROOM_TIME / 2 if is_successor else TIMEOUT)
    losses = (f for f in observed.job.status.node_failures if f.failure_class is FailureClass.NODE)
    return max([deadline, *(f.at + NOT_READY_TIME for f in losses if f.node in pod.barred_nodes and f.at <= now)])
