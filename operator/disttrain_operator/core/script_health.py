"""Hangs and NaN weights in unchanged scripts, which their agents report but do not treat as failures.

Such a script was not written for the runtime, so by default it keeps running, and `status` only sets a warning. A
recovery rule for the class Hang or NonFinite, or `spec.recovery.hangTimeoutSeconds`, turns the finding into a failure.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import NonFinite
from disttrain_contract.stall import Stall, blame_key, describe_absence
from disttrain_operator.core import group
from disttrain_operator.core.failure import MemberFailure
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


def find_non_finite(snapshot: JobSnapshot) -> tuple[Pod, NonFinite] | None:
    """Return the earliest finding of NaN or infinite weights in this incarnation, and the pod that made it."""
    incarnation = snapshot.job.status.incarnation
    reports = ((pod, pod.report) for pod in group.member_pods(snapshot).values())
    findings = [(pod, r.non_finite) for pod, r in reports if r and r.incarnation == incarnation and r.non_finite]
    return min(findings, key=lambda entry: (entry[1].step, entry[1].rank), default=None)


def find_failure(snapshot: JobSnapshot) -> MemberFailure | None:
    """Return a hang or NaN weights as a failure, if the job has opted in to that."""
    spec = snapshot.job.spec
    if spec.has_rule_for(FailureClass.NON_FINITE) and (found := find_non_finite(snapshot)) is not None:
        pod, finding = found
        return _build_failure(pod, FailureClass.NON_FINITE, finding.message, finding.rank, finding.step)
    acts_on_hangs = spec.recovers_from_hangs or spec.has_rule_for(FailureClass.HANG)
    if acts_on_hangs and (hang := find_stall(snapshot)) is not None and hang.is_hung:
        step = hang.stall.step or None  # It is 0 if the program reports no steps.
        failure = _build_failure(hang.pod, FailureClass.HANG, hang.message, hang.stall.rank, step, hang.stall)
        return replace(failure, is_awaited=bool(hang.absence))
    return None


def _build_failure(
    pod: Pod, failure_class: FailureClass, message: str, rank: int | None, step: int | None, stall: Stall | None = None
) -> MemberFailure:
    return MemberFailure(
        index=pod.index,
        pod=pod.name,
        pod_uid=pod.uid,
        node=pod.node,
        failure_class=failure_class,
        message=message,
        rank=rank,
        step=step,
        stall=stall,
        traceback=(stall.traceback or None) if stall is not None else None,
    )
