"""Orderly stops: every rank gets the grace period, and the next incarnation waits until all of them have exited.

The ranks take their last snapshot together, and any of them may be the one that writes the checkpoint. So when one pod
terminates, the ranks of all pods are stopped.
"""

from __future__ import annotations

from collections.abc import Iterator

from disttrain_contract.agent_protocol import AgentState, Assignment
from disttrain_operator.core.actions import Assign
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import ObservedJob, Pod, Status
from disttrain_operator.core.workers import group
from disttrain_operator.core.workers.members import member_indices

_MAY_HAVE_RANKS = (AgentState.RUNNING, AgentState.FAILED)
"""A pod reports FAILED as soon as one rank has failed, while another may still be saving."""


def find_terminating_members(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the members that were asked to stop in this incarnation.

    The agent's report is used rather than the deletion timestamp, which an eviction by the kubelet does not set.
    """
    incarnation = observed.job.status.incarnation
    reports = ((pod, pod.report) for pod in group.member_pods(observed).values())
    return tuple(pod for pod, r in reports if r is not None and r.terminating and r.incarnation == incarnation)


def request_stops(observed: ObservedJob) -> Iterator[Assign]:
    """Ask the other members to stop their ranks as soon as one member is terminating."""
    if not find_terminating_members(observed):
        return
    job = observed.job
    incarnation = observed.job.status.incarnation
    for group_rank, pod in group.member_pods(observed).items():
        report = pod.report
        if report is None or report.terminating or not group.is_ready(pod):
            continue
        if report.incarnation == incarnation and report.state in _MAY_HAVE_RANKS:
            stop = Assignment(job_uid=job.uid, incarnation=incarnation, group_rank=group_rank, stop_ranks=True)
            yield Assign(pod.uid, stop)


def is_restart_graceful(observed: ObservedJob) -> bool:
    """Return whether the restart that is being decided must leave the grace period to the running ranks.

    A member that disappeared while no operator was watching counts as evicted, because one drain often takes both
    the operator and a worker. A member that the operator saw disappear without terminating was deleted by force.
    """
    if find_terminating_members(observed) or find_saving_pods(observed):
        return True
    if any(map(group.has_snapshot, group.member_pods(observed).values())):
        return False  # Without the missing member, the ranks can take no newer one.
    expected = set(member_indices(observed.job)) - set(observed.job.status.finished)
    return bool(expected & observed.never_seen)


def find_saving_pods(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the pods whose ranks of an earlier incarnation may still be saving after an orderly stop.

    Ranks that started now would load the previous checkpoint. The agents end a save that makes no progress.
    """
    status = observed.job.status
    return find_pods_with_old_ranks(observed) if _is_resuming(status) or group.is_planned_restart(status) else ()


def find_pods_with_old_ranks(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the pods that may still run ranks of an earlier incarnation."""
    alive = (pod for pod in observed.pods if not pod.foreign and pod.exit is None and pod.lost is None)
    return tuple(pod for pod in alive if _may_have_old_ranks(pod, observed.job.status.incarnation))


def _is_resuming(status: Status) -> bool:
    running = find(status.conditions, ConditionType.RUNNING)
    return running is not None and (running.status, running.reason) == ("False", "Starting")


def _may_have_old_ranks(pod: Pod, incarnation: int) -> bool:
    if pod.agent is None:  # it may not have reconnected to a restarted operator yet
        return pod.deleting and pod.running_seconds is not None and pod.incarnation < incarnation
    report = pod.agent.report
    return pod.agent.connected and 0 < report.incarnation < incarnation and report.state in _MAY_HAVE_RANKS
