"""Describes a group that stands still, and turns the diagnosis of a hang into a failure.

`evidence` decides whether the group hangs, and `findings` whether the job acts on that.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import PurePosixPath

from disttrain_contract import paths
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import HANG_TIMEOUT_HINT, PendingCollective, Phase, Severity, Stall, describe_absence
from disttrain_operator.core.diagnosis import evidence
from disttrain_operator.core.diagnosis.evidence import Diagnosis, Indication, select_cause
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import ObservedJob, Pod, Symptom
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group
from disttrain_operator.core.workers.members import list_current_reports

_TIMEOUT = re.compile(r"time(?:d )?out(?! watchdog)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class GroupStall:
    """A group that makes no steps, and the rank that is most likely the cause."""

    pod: Pod
    stall: Stall
    diagnosis: Diagnosis | None
    """Set if waiting longer is unlikely to help."""
    is_deadlock: bool
    """Whether all ranks wait for each other."""
    absence: str = ""
    """See `describe_absence`."""

    @property
    def is_hung(self) -> bool:
        """Whether the evidence suffices, or the limits have passed."""
        return self.diagnosis is not None

    @property
    def message(self) -> str:
        """One line that says what the rank is doing."""
        stall = self.stall
        if self.diagnosis is not None and self.diagnosis.links:
            return _describe_cut_link(self.diagnosis, stall)
        if self.diagnosis is not None and self.diagnosis.collectives:
            calls = ", but ".join(map(_describe_call, self.diagnosis.collectives))
            return f"the ranks have called different collectives after step {stall.step}: {calls}"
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


def _describe_cut_link(diagnosis: Diagnosis, stall: Stall) -> str:
    source, target = diagnosis.links[0]
    pairs = {frozenset(pod.uid for pod in link) for link in diagnosis.links}
    others = f", and between {format_count(len(pairs) - 1, 'more pair')} of pods" if len(pairs) > 1 else ""
    return (
        f"the network drops the packets from pod {source.describe()} to pod {target.describe()}{others}; no step for "
        f"{stall.seconds:.0f} s after step {stall.step}"
    )


def _describe_call(call: PendingCollective) -> str:
    size = f" of {call.numel} elements" if call.numel else ""
    return f"rank {call.rank} is in {call.operation}{size} at {call.location or 'an unknown line'}"


def find_stall(observed: ObservedJob) -> GroupStall | None:
    """Return the stall of the group if it hangs, if all running members have stalled, or if one waits for nobody."""
    incarnation = observed.job.status.incarnation
    pods = [pod for pod in group.member_pods(observed).values() if not group.is_finished(pod, incarnation)]
    diagnosis = evidence.diagnose(observed)
    if diagnosis is not None and (not diagnosis.is_due or diagnosis.indication is Indication.LOST_PODS):
        diagnosis = None
    # The diagnostics of a pause can show a hang before any agent has reached its limit for a stall.
    has_diagnostics = diagnosis is not None and diagnosis.indication not in (Indication.HUNG_RANK, Indication.OVERDUE)
    entries = [
        (pod, stall) for pod in pods if (stall := _get_stall(pod, incarnation, or_pause=has_diagnostics)) is not None
    ]
    if not entries or any(r.finding is not None and r.finding.is_waiting for r in list_current_reports(observed)):
        return None
    stalls = [stall for _, stall in entries]
    pod, worst = select_cause(entries)
    if has_diagnostics:
        return GroupStall(pod, replace(worst, in_collective=True, is_absent=False, busy=False), diagnosis, True)
    is_complete = len(entries) == len(pods)
    if diagnosis is None and not any(stall.observed or stall.severity is Severity.WARNING for stall in stalls):
        return None  # The limits for a rendezvous and for a task's step are so short that a stall alone means little.
    if diagnosis is None and not is_complete and (worst.is_waiting or worst.busy):
        return None  # The cause may be in a pod that has not reported yet.
    is_deadlock = is_complete and worst.is_waiting and not any(stall.busy for stall in stalls)
    return GroupStall(pod, worst, diagnosis, is_deadlock, describe_absence(worst, stalls))


def find_hang(observed: ObservedJob) -> MemberFailure | None:
    """Return the hang of the group as a failure of the rank that is most likely its cause."""
    if (hang := find_stall(observed)) is None or (diagnosis := hang.diagnosis) is None:
        return None
    stall = replace(hang.stall, seconds=_measure_stall(hang.pod, hang.stall))
    cause = _build_failure(hang.pod, stall, replace(hang, stall=stall).message if diagnosis.links else hang.message)
    if diagnosis.indication is Indication.MISMATCH:
        return replace(cause, pod="", node=None, rank=None, symptom=Symptom.MISMATCH, suspects=())
    if diagnosis.indication is Indication.CUT_LINK:
        return replace(
            cause,
            pod="",
            node=None,
            rank=None,
            symptom=Symptom.CUT_LINK,
            suspects=tuple(pod.uid for pod in diagnosis.pods) or None,
            is_ambiguous=len({pod.node or pod.uid for pod in diagnosis.pods}) > 1 or _is_one_link(diagnosis),
        )
    if not stall.observed:
        message = f"{cause.message}; the stacks of all ranks are in {_describe_stack_location(observed)}"
        cause = replace(cause, message=message if stall.severity is Severity.HUNG else message + HANG_TIMEOUT_HINT)
    may_end = not stall.is_waiting or stall.is_outside_collectives
    return replace(
        cause, is_awaited=bool(hang.absence), pause_location=stall.location if may_end and stall.location else None
    )


def _is_one_link(diagnosis: Diagnosis) -> bool:
    return len({pod.uid for link in diagnosis.links for pod in link}) == 2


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
    pod, stall = select_cause(entries)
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


def _get_stall(pod: Pod, incarnation: int, *, or_pause: bool) -> Stall | None:
    if pod.report is None or not group.is_active(pod, incarnation):
        return None
    return pod.report.stall or (pod.report.pause if or_pause else None)


def _measure_stall(pod: Pod, stall: Stall) -> float:
    """Return the seconds since the stall began. `Stall.seconds` stands still between two reports."""
    if pod.report is not None and pod.report.pause_diagnostics is not None:
        stall = replace(stall, seconds=max(stall.seconds, pod.report.pause_diagnostics.seconds))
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
