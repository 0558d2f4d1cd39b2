"""Combines the stalls that the agents report into the hang of a group. `findings` decides the response.

The agents keep the time limits, and send a report when a stall reaches one. The planner therefore needs no timer.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePosixPath

from disttrain_contract import paths
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import (
    HANG_TIMEOUT_HINT,
    Phase,
    Severity,
    Stall,
    blame_key,
    describe_absence,
    is_deadlocked,
)
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.workers import group
from disttrain_operator.core.workers.members import find_bucket_problem, list_current_reports, member_indices

_TIMEOUT = re.compile(r"time(?:d )?out", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class GroupStall:
    """A group that makes no steps, and the rank that is most likely the cause."""

    pod: Pod
    stall: Stall
    is_hung: bool
    """Whether the limits have passed, so that waiting longer is unlikely to help."""
    is_deadlock: bool
    """Whether all ranks wait for each other."""
    absence: str = ""
    """See `describe_absence`."""

    @property
    def message(self) -> str:
        """One line that says what the rank is doing."""
        stall = self.stall
        if stall.message or stall.observed:
            detail = stall.message or f"no step for {stall.seconds:.0f} s after step {stall.step}"
            if self.absence:
                return f"{detail}; {self.absence}"
            return f"{detail}; all ranks wait for each other" if self.is_deadlock else detail
        if self.absence:
            return f"hung after step {stall.step} in its {stall.phase.label} phase: {self.absence}"
        if stall.phase is Phase.RENDEZVOUS:
            return (
                f"the ranks cannot connect to each other, and {self.pod.name} has been in its rendezvous phase for "
                f"{stall.seconds:.0f} s: the network between the workers is dropping packets"
            )
        return (
            f"all ranks wait for each other after step {stall.step}, {self.pod.name} in its {stall.phase.label} phase: "
            "the network between the workers is dropping packets, a device is stuck, or the ranks are calling "
            "different collectives"
        )


def find_stall(observed: ObservedJob) -> GroupStall | None:
    """Return the stall of the group if all running members have stalled, or if one has that waits for nobody."""
    incarnation = observed.job.status.incarnation
    pods = [pod for _, pod in sorted(group.member_pods(observed).items()) if not group.is_finished(pod, incarnation)]
    entries = [(pod, stall) for pod in pods if (stall := _get_stall(pod, incarnation)) is not None]
    if not entries or any(r.finding is not None and r.finding.is_waiting for r in list_current_reports(observed)):
        return None
    stalls = [stall for _, stall in entries]
    pod, worst = _select_cause(entries)
    is_complete = len(entries) == len(pods)
    is_hung = _is_hung(observed, entries, worst, is_complete=is_complete)
    if not is_hung and not any(stall.observed or stall.severity is Severity.WARNING for stall in stalls):
        return None  # The limits of a task are so short that a stall alone means little.
    if not is_hung and not is_complete and (worst.is_waiting or worst.busy):
        return None  # The cause may be in a pod that has not reported yet.
    is_deadlock = is_complete and worst.is_waiting and not any(stall.busy for stall in stalls)
    return GroupStall(pod, worst, is_hung, is_deadlock, describe_absence(worst, stalls))


def find_hang(observed: ObservedJob) -> MemberFailure | None:
    """Return the hang of the group as a failure of the rank that is most likely its cause."""
    if (hang := find_stall(observed)) is None or not hang.is_hung:
        return None
    stall, message = hang.stall, hang.message
    if not stall.observed:
        message += f"; the stacks of all ranks are in {_describe_stack_location(observed)}"
        message += "" if stall.message else HANG_TIMEOUT_HINT
    may_end = not stall.is_waiting or stall.is_outside_collectives
    return replace(
        _build_failure(hang.pod, replace(stall, seconds=_measure_stall(hang.pod, stall)), message),
        is_awaited=bool(hang.absence),
        pause_location=stall.location if may_end and stall.location else None,
    )


def explain_timeout(observed: ObservedJob, cause: MemberFailure) -> MemberFailure:
    """Add the wait that a timeout has ended to the failure's age, and blame the rank that was absent, if any."""
    status = observed.job.status
    pods = [pod for _, pod in sorted(group.member_pods(observed).items())]
    reports = [(pod, pod.report) for pod in pods if pod.report and pod.report.incarnation == status.incarnation]
    own = next((report for pod, report in reports if pod.uid == cause.pod_uid), None)
    if own is None or own.failure is None or own.pause is None:
        return cause
    timed = replace(cause, silent_seconds=own.pause.seconds)
    if cause.failure_class is not FailureClass.NETWORK:
        return timed if _TIMEOUT.search(cause.message) else cause
    # The rank whose timeout expires closes its connections, so a peer may be the first to fail.
    failures = [report.failure for _, report in reports if report.failure is not None]
    has_timeout = any(_TIMEOUT.search(each.message) for each in failures)
    has_ended = status.finished or any(each.ended_rank is not None for each in failures)
    entries = [(pod, stall) for pod, report in reports if (stall := report.stall or report.pause) is not None]
    pod, stall = _select_cause(entries)
    has_failed = any(each.rank == stall.rank for each in failures)
    is_absent = describe_absence(stall, [each for _, each in entries]) or not (stall.is_waiting or has_failed)
    if has_ended or not is_absent or not (has_timeout or stall.message):
        return timed
    message = (
        f"hung after step {stall.step}, until rank {cause.rank} gave up waiting after {own.pause.seconds:.0f} s: "
        f"{cause.message}"
    )
    hang = _build_failure(pod, replace(stall, seconds=own.pause.seconds), message)
    return replace(hang, exit_code=cause.exit_code, seconds_ago=cause.seconds_ago, is_awaited=True)


def _get_stall(pod: Pod, incarnation: int) -> Stall | None:
    return pod.report.stall if pod.report is not None and group.is_active(pod, incarnation) else None


def _select_cause(entries: Sequence[tuple[Pod, Stall]]) -> tuple[Pod, Stall]:
    """Return the most likely cause. If only the first of several pods is not trying to connect, nobody can reach it."""
    is_connecting = [stall.phase is Phase.RENDEZVOUS and stall.is_absent for _, stall in entries]
    if len(entries) > 2 and all(is_connecting[1:]):
        return entries[0]
    hung = [(pod, stall) for pod, stall in entries if stall.severity is Severity.HUNG and not stall.is_waiting]
    return min(hung or entries, key=lambda entry: blame_key(entry[1]))


def _is_hung(observed: ObservedJob, entries: Sequence[tuple[Pod, Stall]], worst: Stall, *, is_complete: bool) -> bool:
    # The ranks of a disconnected agent may have continued since its report.
    stalls = [stall for pod, stall in entries if pod.agent is not None and pod.agent.connected]
    if any(stall.severity is Severity.HUNG for stall in stalls):
        return worst.severity is not Severity.WARNING
    if not is_complete or len(stalls) < len(entries) or any(s.busy or s.severity is Severity.WARNING for s in stalls):
        return False
    if all(stall.needs_waiting_peer for stall in stalls):
        return False
    if any(stall.observed for stall in stalls):
        return worst.phase is not Phase.STARTING or find_bucket_problem(observed) is None
    is_running = is_true(observed.job.status.conditions, ConditionType.RUNNING)
    return is_running and len(stalls) == len(member_indices(observed.job)) and is_deadlocked(stalls)


def _measure_stall(pod: Pod, stall: Stall) -> float:
    """Return the seconds since the stall began. `Stall.seconds` stands still between two reports."""
    activity = pod.report.activity if pod.report is not None else None
    if activity is None or not activity.stalls or activity.stalls[-1].end is not None:
        return stall.seconds
    return max(stall.seconds, activity.seconds - activity.stalls[-1].start)


def _build_failure(pod: Pod, stall: Stall, message: str) -> MemberFailure:
    return replace(
        MemberFailure.from_pod(pod, FailureClass.HANG, message),
        rank=stall.rank,
        step=stall.step or None,  # It is 0 until the state is restored, and if the program reports no steps.
        is_step_exact=stall.step > 0,
        stall=stall,
        traceback=stall.traceback or None,
    )


def _describe_stack_location(observed: ObservedJob) -> str:
    """Return where the agents write the stacks of their ranks when the group is stopped."""
    job = observed.job
    if not job.spec.has_storage:
        return "the logs of their pods"
    if observed.is_local:
        return f"{paths.stacks_file(PurePosixPath(), job.status.incarnation, '*')} in the output directory"
    pattern = paths.stacks_file(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name), job.status.incarnation, "*")
    return f"{pattern} and the logs of their pods"
