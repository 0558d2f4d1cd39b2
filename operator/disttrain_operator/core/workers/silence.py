"""Finds the members that the operator does not hear from, and that no peer can confirm to be lost.

Such a pod may still be training, or the operator may be the one that is cut off. So `group` first adds a successor, and
`evidence` gives the member up only once that pod has a node, the volume and a connection. Nothing is stored, so the
successor is deleted again if the member comes back.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from disttrain_operator.core import admission
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.workers.members import all_member_pods

SILENCE_SECONDS = 7.0
"""The silence after which a member is lost if other evidence agrees: the lease of 6 s plus one second."""
UNCONFIRMED_SILENCE_SECONDS = 30.0
"""The same if it is unknown whether the group is waiting, as in a save or in a command without heartbeats."""
LONG_SILENCE_SECONDS = 600.0
"""The same if no peer hears from it either, and the program can safely continue from a checkpoint."""
CONNECT_SECONDS = 120.0
"""How long a container may run without its agent connecting. That normally takes a second."""
RECONNECT_SECONDS = 10.0
"""How long the agents need to come back after the operator was cut off from all of them."""


def is_silent(pod: Pod) -> bool:
    """Return whether the pod's agent has been connected, and is not any more although its container still exists."""
    return pod.exit is None and pod.agent is not None and not pod.agent.connected


def count_remaining_seconds(pod: Pod, limit: float) -> float:
    """Return the seconds until a pod will have been silent for `limit`, which are infinite unless it is silent."""
    if pod.agent is None or not is_silent(pod):
        return inf
    if pod.agent.report.preparation is not None:  # It opens a new connection while it starts its fork server.
        limit = max(limit, UNCONFIRMED_SILENCE_SECONDS)
    return limit - pod.agent.silent_seconds


def count_seconds_to_connect(observed: ObservedJob, pod: Pod) -> float:
    """Return the seconds that a running pod has left for its first connection, or infinity if there is no limit."""
    if pod.agent is not None or pod.running_seconds is None or observed.is_local or is_group_running(observed):
        return inf
    # Agents that are already connected do not show that the API server reviews the token of a new one.
    return max(CONNECT_SECONDS - pod.running_seconds, RECONNECT_SECONDS - observed.accepting_seconds)


def find_live_members(observed: ObservedJob) -> frozenset[str]:
    """Return the UIDs of the silent members that have just told a connected member that they are healthy."""
    pods = all_member_pods(observed)
    if not (silent := frozenset(pod.uid for pod in pods if is_silent(pod))):
        return silent
    reports = (pod.agent.report for pod in pods if pod.agent is not None and pod.agent.connected)
    return silent.intersection(uid for report in reports for uid in report.live_peers)


def is_group_running(observed: ObservedJob) -> bool:
    """Return whether all members have started their ranks."""
    return is_true(observed.job.status.conditions, ConditionType.RUNNING)


def is_operator_reachable(observed: ObservedJob) -> bool:
    """Return whether some agent, of any job, shows that silence is not the operator's own fault."""
    return observed.reachable_seconds >= RECONNECT_SECONDS


def find_unreachable_members(observed: ObservedJob) -> list[Pod]:
    """Return the members that are given up as soon as other pods are ready to take their places."""
    return [pod for pod, seconds in _list_deadlines(observed) if seconds <= 0]


def count_seconds_to_next_change(observed: ObservedJob) -> float | None:
    """Return when time alone will next change whether a member is unreachable, or whether the operator is."""
    seconds = [seconds for _, seconds in _list_deadlines(observed)]
    if any(each <= 0 for each in seconds):  # The agent of another job causes no reconcile of this one.
        seconds.append(RECONNECT_SECONDS - observed.reachable_seconds)
    return min((each for each in seconds if 0 < each < inf), default=None)


def _list_deadlines(observed: ObservedJob) -> Iterator[tuple[Pod, float]]:
    """Yield each member without a connection, and the seconds until it counts as unreachable."""
    status = observed.job.status
    can_resume = status.checkpoint is not None and status.restart_safety is not None and status.restart_safety.is_safe
    live = find_live_members(observed)
    # A pod tells only three peers, which may all have lost the operator with the same node.
    live_nodes = {pod.node for pod in observed.pods if pod.uid in live}
    for pod in all_member_pods(observed):
        is_connected = pod.agent is not None and pod.agent.connected
        if is_connected or pod.exit is not None or pod.lost is not None or pod.uid in status.replacing:
            continue
        if not is_group_running(observed):
            seconds = min(count_remaining_seconds(pod, SILENCE_SECONDS), count_seconds_to_connect(observed, pod))
            yield pod, inf if is_operator_reachable(observed) else seconds  # Then it needs no successor to be given up.
        elif pod.node in observed.not_ready_nodes:
            yield pod, count_remaining_seconds(pod, 0.0)
        elif can_resume and not observed.is_local and pod.node not in live_nodes:
            yield pod, count_remaining_seconds(pod, LONG_SILENCE_SECONDS)


def count_successors(observed: ObservedJob) -> int:
    """Return the number of pods to add for the unreachable members."""
    pods = find_unreachable_members(observed)
    if not pods or describe_obstacle(observed) is not None:
        return 0
    is_node_down = any(pod.node in observed.not_ready_nodes for pod in pods)
    has_connected_pod = any(pod.agent is not None and pod.agent.connected for pod in observed.pods)
    # One pod is enough to find out whether the operator can be reached. More would only hold further nodes.
    return len(pods) if is_node_down or has_connected_pod else 1


def find_nodes_to_leave(observed: ObservedJob) -> set[str]:
    """Return the nodes of the unreachable members, unless their successors have nowhere else to go."""
    pods = find_unreachable_members(observed)
    if not pods or len(observed.node_sizes) == 1 or _find_unshared_claim(observed) is not None:
        return set()
    return {pod.node for pod in pods if pod.node is not None}


def describe_obstacle(observed: ObservedJob) -> str | None:
    """Return why no successor can start beside the unreachable members, or None if one may."""
    if observed.job.spec.queue is not None:
        return "its quota in Kueue has no room for another pod (see spec.standby)"
    is_node_down = any(pod.node in observed.not_ready_nodes for pod in find_unreachable_members(observed))
    if is_node_down and (claim := _find_unshared_claim(observed)) is not None:
        return f"claim {claim} is not ReadWriteMany, so no pod on another node can mount it"
    return None


def describe_wait(observed: ObservedJob) -> str | None:
    """Return a sentence that says what becomes of the unreachable members, or None if there are none."""
    if not (pods := find_unreachable_members(observed)):
        return None
    down = next((pod.node for pod in pods if pod.node in observed.not_ready_nodes), None)
    subject = f"Node {down} is not ready, and its workers are" if down else "Such workers are"
    if (obstacle := describe_obstacle(observed)) is None:
        return f"{subject} replaced as soon as new pods have a node, the volume and a connection"
    fix = (
        "If the node is off, give it the taint node.kubernetes.io/out-of-service" if down else "Delete them if need be"
    )
    return f"{subject} not replaced before Kubernetes evicts them, because {obstacle}. {fix}"


def _find_unshared_claim(observed: ObservedJob) -> str | None:
    claim = admission.apply_claim_access_modes(observed.job, observed.claim).spec.claim
    return claim.name if claim is not None and "ReadWriteMany" not in claim.access_modes else None
