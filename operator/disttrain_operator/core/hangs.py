"""Combines the stalls that the agents report into the hang of a group. `findings` decides what follows from it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import PurePosixPath

from disttrain_contract import paths
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import HANG_TIMEOUT_HINT, Stall, blame_key, describe_absence, is_deadlocked
from disttrain_operator.core import group
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.failure import MemberFailure
from disttrain_operator.core.members import member_indices
from disttrain_operator.core.model import JobSnapshot, Pod


@dataclass(frozen=True, slots=True)
class GroupStall:
    """A group that makes no steps, and the rank that is most likely the cause."""

    pod: Pod
    stall: Stall
    is_hung: bool
    """Whether all ranks have stalled and none of them is working, so that waiting longer is unlikely to help."""
    is_deadlock: bool
    """Whether all ranks wait for each other."""
    absence: str = ""
    """See `describe_absence`."""

    @property
    def message(self) -> str:
        """One line that says what the rank is doing."""
        detail = self.stall.message or f"no step for {self.stall.seconds:.0f} s after step {self.stall.step}"
        if self.absence:
            return f"{detail}; {self.absence}"
        return f"{detail}; all ranks wait for each other" if self.is_deadlock else detail


def find_stall(snapshot: JobSnapshot) -> GroupStall | None:
    """Return the stall of the group if all running members have stalled, or if one has that waits for nobody."""
    incarnation = snapshot.job.status.incarnation
    pods = [pod for pod in group.member_pods(snapshot).values() if not group.is_finished(pod, incarnation)]
    stalls = [(pod, stall) for pod in pods if (stall := _get_stall(pod, incarnation)) is not None]
    if not any(stall.observed for _, stall in stalls):
        return None
    pod, worst = min(stalls, key=lambda entry: blame_key(entry[1]))
    is_complete = len(stalls) == len(pods)
    if not is_complete and (worst.is_waiting or worst.busy):
        return None  # The cause may be in a pod that has not reported yet.
    is_hung = is_complete and not any(stall.busy for _, stall in stalls)
    absence = describe_absence(worst, [stall for _, stall in stalls])
    return GroupStall(pod, worst, is_hung, is_deadlock=worst.is_waiting and is_hung, absence=absence)


def _get_stall(pod: Pod, incarnation: int) -> Stall | None:
    return pod.report.stall if pod.report is not None and group.is_active(pod, incarnation) else None


def find_hang(snapshot: JobSnapshot) -> MemberFailure | None:
    """Return the hang of the group as a failure of the rank that is most likely its cause."""
    if (hang := find_stall(snapshot)) is None or not hang.is_hung:
        return find_deadlock(snapshot)
    return replace(
        MemberFailure.from_pod(hang.pod, FailureClass.HANG, hang.message),
        rank=hang.stall.rank,
        step=hang.stall.step or None,  # It is 0 if the program reports no steps.
        stall=hang.stall,
        traceback=hang.stall.traceback or None,
        is_awaited=bool(hang.absence),
    )


def find_deadlock(snapshot: JobSnapshot) -> MemberFailure | None:
    """Return a failure if all ranks are waiting for each other, which no single agent can detect.

    The failure is attributed to the rank that the flight recorders show to be missing from a collective, or else to the
    rank that is furthest behind.
    """
    job = snapshot.job
    members = group.member_pods(snapshot)
    stalls = [_get_live_stall(members.get(rank), job.status.incarnation) for rank in range(len(member_indices(job)))]
    if not is_true(job.status.conditions, ConditionType.RUNNING) or not is_deadlocked(stalls):
        return None
    group_rank, stall = min(((i, s) for i, s in enumerate(stalls) if s is not None), key=lambda e: blame_key(e[1]))
    pod = members[group_rank]
    message = (
        f"all ranks wait for each other after step {stall.step}, {pod.name} in its {stall.phase.label} phase: the "
        "network between the workers is dropping packets, a device is stuck, or the ranks are calling different "
        "collectives"
    )
    if absence := describe_absence(stall, [s for s in stalls if s is not None]):
        message = f"hung after step {stall.step} in its {stall.phase.label} phase: {absence}"
    message += f"; the stacks of all ranks are in {_describe_stack_location(snapshot)}{HANG_TIMEOUT_HINT}"
    return MemberFailure(
        index=pod.index,
        pod=pod.name,
        pod_uid=pod.uid,
        node=pod.node,
        failure_class=FailureClass.HANG,
        message=message,
        step=stall.step,
        is_step_exact=True,
        stall=stall,
        rank=stall.rank,
        traceback=stall.traceback or None,
        is_awaited=bool(absence),
    )


def _get_live_stall(pod: Pod | None, incarnation: int) -> Stall | None:
    if pod is None or pod.agent is None or not pod.agent.connected or not group.is_active(pod, incarnation):
        return None
    return pod.agent.report.stall


def _describe_stack_location(snapshot: JobSnapshot) -> str:
    """Return where the agents write the stacks of their ranks when the group is stopped."""
    job = snapshot.job
    if not job.spec.has_storage:
        return "the logs of their pods"
    if snapshot.is_local:
        return f"{paths.stacks_file(PurePosixPath(), job.status.incarnation, '*')} in the output directory"
    pattern = paths.stacks_file(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name), job.status.incarnation, "*")
    return f"{pattern} and the logs of their pods"
