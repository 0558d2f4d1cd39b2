"""Faults that a job has planned for itself (`spec.drill`): each is made once, after its step, when the one before is recovered from.

Intent first: the drill is written into the status, with the incarnation and the pod that it is for, and made by the passes that
see it there. An operator that dies in between leaves it to the next one; when the incarnation is over, so is the drill.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from disttrain_contract.drill import RANK_FAULTS, DrillReport, DrillRequest, Fault
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Assignment
from disttrain_operator.core import group
from disttrain_operator.core.actions import Assign, DeletePod
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.failure import Found
from disttrain_operator.core.model import Drilled, Job, JobSnapshot, Recovery, Status

KEPT = 16
"""Results of `disttrain drill` that stay in the status. Those of `spec.drill` are as few, and all stay."""

MAX_CAUSE = 1000
"""The length at which a cause is truncated when the status is read back."""

AHEAD_SECONDS = 5.0
"""A fault that waits beside its rank is told so long before its step: what is heard of steps may be two seconds old."""

_EXPECTED_CLASSES = {
    Fault.KILL_RANK: {FailureClass.SIGNAL},
    Fault.STOP_RANK: {FailureClass.HANG},
    Fault.KILL_POD: {FailureClass.POD, FailureClass.NODE},
    Fault.PARTITION: {FailureClass.NODE},
}
"""The failures that each fault can cause in its pod."""


def due(world: JobSnapshot, status: Status) -> Drilled | None:
    """The next planned fault, when the job trains beyond its step, or is about to."""
    planned = [d for d in status.drills if d.incarnation is not None]
    rest = world.job.spec.drills[len(planned) :]
    if not rest or not world.may_drill or not _trains(status) or under_way(status) is not None:
        return None
    if not _has_current_progress(world):
        return None
    chosen, seen = rest[0], status.progress
    ahead = world.steps_per_second * AHEAD_SECONDS if chosen.fault in RANK_FAULTS else 0.0
    if seen is None or seen.step + ahead < chosen.at_step or seen.step == seen.total_steps:
        return None
    pod = group.pod_of_rank(world, chosen.rank)
    if pod is None:
        return None  # the group is smaller just now
    whole = chosen.fault in (Fault.KILL_POD, Fault.PARTITION)
    return Drilled(
        fault=chosen.fault,
        where=pod.name if whole else f"rank {chosen.rank} in {pod.name}",
        step=max(seen.step, chosen.at_step),
        rank=chosen.rank,
        pod=pod.name,
        incarnation=status.incarnation,
    )


def under_way(status: Status) -> Drilled | None:
    """The planned drill of the present incarnation: it is to be made, and what it costs is not known yet."""
    return next((d for d in status.drills if d.incarnation == status.incarnation and d.cause is None), None)


def strike(world: JobSnapshot) -> Iterator[DeletePod | Assign]:
    """Make the drill that the status holds. Asked for at every pass until the failure is there; hearing it twice changes nothing."""
    job, drill = world.job, under_way(world.job.status)
    pod = next((p for p in group.member_pods(world).values() if drill is not None and p.name == drill.pod), None)
    if drill is None or drill.injected or drill.rank is None or pod is None or pod.deleting:
        return
    if drill.fault is Fault.KILL_POD:
        yield DeletePod(pod.name, pod.uid, force=True)
    elif (members := group.membership(world)) is not None:
        place = next(at for at, member in group.member_pods(world).items() if member is pod)
        told = DrillRequest(drill.fault, drill.rank, drill.step)
        yield Assign(
            pod.uid,
            Assignment(
                job_uid=job.uid, incarnation=members.incarnation, membership=members, group_rank=place, drill=told
            ),
        )


def apply_report(world: JobSnapshot, status: Status) -> Status:
    """Update the pending drill with what its agent reports: that it has injected the fault, or that it cannot."""
    drill = under_way(status)
    report = _find_report(world, drill) if drill is not None else None
    if drill is None or report is None:
        return status
    if report.error is not None:
        return _update(status, drill, replace(drill, injected=False, cause=report.error or "unknown error"))
    if report.injected:
        return _update(status, drill, replace(drill, injected=True, step=report.step or drill.step))
    return status


def apply_failure(world: JobSnapshot, status: Status, cause: Found) -> Status:
    """Decide whether the pending drill was injected, given the failure that ends its incarnation."""
    drill = under_way(status)
    if drill is None or drill.injected:
        return status
    if _is_evidence(world, drill, cause):
        return _update(status, drill, replace(drill, injected=True))
    return _update(status, drill, _cancel(drill, f"another failure came first: {cause.message}"))


def fault_of(job: Job, status: Status, cause: Found) -> str | None:
    """The fault that this failure was made by, if it was made on purpose: planned, or announced on the job. The status is written
    over the version of the job that was planned from, so an announcement that was made before the fault cannot be overlooked."""
    announced, planned = job.drill, under_way(status)
    if planned is not None and planned.injected and planned.pod == cause.pod:
        return planned.fault
    if announced is None or (announced.incarnation, announced.pod) != (status.incarnation, cause.pod):
        return None
    # These faults are announced seconds before their step, and the rank may fail by itself in that time.
    unrelated = announced.fault in RANK_FAULTS and cause.failure_class not in _EXPECTED_CLASSES[announced.fault]
    return None if unrelated else announced.fault


def results(status: Status, last: Recovery | None, heard: Drilled | None) -> tuple[Drilled, ...]:
    """All drills, with what the newest recovery tells of a planned one, and with what `disttrain drill` has measured."""
    known = tuple(_told(d, status, last) for d in status.drills)
    if heard is None or heard in known:
        return known
    by_hand = [d for d in known if d.incarnation is None]
    old = by_hand[: max(0, len(by_hand) + 1 - KEPT)]
    return (*(d for d in known if d not in old), heard)


def _told(drill: Drilled, status: Status, last: Recovery | None) -> Drilled:
    if drill.incarnation is None or (drill.cause is not None and drill.failure_class is None):
        return drill
    if last is None or last.incarnation != drill.incarnation:
        return drill if drill.cause is not None else _close_if_over(drill, drill.incarnation, status)
    if last.drill is None or last.pod != drill.pod:
        return replace(drill, cause=f"the restart was attributed to another failure: {last.cause}"[:MAX_CAUSE])
    return replace(
        drill,
        step=last.step if last.step is not None else drill.step,
        recovered=last.recover_seconds is not None,
        failure_class=last.failure_class,
        cause=last.cause,
        detect_seconds=last.detect_seconds,
        recover_seconds=last.recover_seconds,
        source=last.source,
        lost_steps=last.lost_steps,
    )


def _close_if_over(drill: Drilled, incarnation: int, status: Status) -> Drilled:
    """Close a drill whose incarnation or job has ended without a failure."""
    if incarnation < status.incarnation:
        event = "the group was formed anew"
    elif status.completion_time is not None:
        event = "the job ended"
    else:
        return drill
    if drill.injected:
        return replace(drill, cause=f"{event} before the fault was detected")
    return _cancel(drill, f"{event} before it")


def _cancel(drill: Drilled, reason: str) -> Drilled:
    # Agents confirm the signals that they send. A deletion or a partition may have begun without being detected yet.
    return replace(drill, injected=False if drill.fault in RANK_FAULTS else None, cause=reason[:MAX_CAUSE])


def _update(status: Status, old: Drilled, new: Drilled) -> Status:
    return replace(status, drills=tuple(new if drill is old else drill for drill in status.drills))


def _find_report(world: JobSnapshot, drill: Drilled) -> DrillReport | None:
    report = next((pod.report for pod in group.seated(world) if pod.name == drill.pod), None)
    if report is None or report.incarnation != drill.incarnation or report.drill is None:
        return None
    request = report.drill.request
    matches = (request.fault, request.rank, request.at_step) == (drill.fault, drill.rank, drill.step)
    return report.drill if matches else None


def _is_evidence(world: JobSnapshot, drill: Drilled, cause: Found) -> bool:
    """Return whether a failure shows that a fault was injected although no agent has confirmed it."""
    if cause.pod != drill.pod:
        return False
    if drill.fault is Fault.KILL_POD and any(pod.name == drill.pod and pod.deleting for pod in world.pods):
        return True
    # Only an agent from an older release sends a signal without reporting it.
    if drill.fault in RANK_FAULTS and (cause.rank != drill.rank or _find_report(world, drill) is not None):
        return False
    return cause.failure_class in _EXPECTED_CLASSES.get(drill.fault, ())


def _has_current_progress(world: JobSnapshot) -> bool:
    """After a resize or a resume, `status.progress` is from the previous group until the new one finishes a step."""
    reports = (pod.report for pod in group.member_pods(world).values() if pod.report is not None)
    return any(r.incarnation == world.job.status.incarnation and r.progress is not None for r in reports)


def _trains(status: Status) -> bool:
    last = status.last_recovery
    recovered = last is None or last.recover_seconds is not None
    return (
        recovered
        and is_true(status.conditions, ConditionType.RUNNING)
        and not is_true(status.conditions, ConditionType.RESTARTING)
    )
