"""Runs the drills in `spec.drill` and maintains `status.drills`. A drill injects a fault to test recovery.

Planned drills run one at a time, each once, after its step and after the previous recovery. A drill is first recorded
in the status with its target incarnation and pod, and the following reconciles inject it, so it survives an operator
restart. It ends with its incarnation. Results of the `disttrain drill` command arrive in an annotation on the job.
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
from disttrain_operator.core.failure import MemberFailure
from disttrain_operator.core.model import MAX_CAUSE_LENGTH, DrillRecord, Job, JobSnapshot, Recovery, Status

MAX_MANUAL_RECORDS = 16
"""The number of `disttrain drill` results that the status retains. All planned drills are retained."""
LEAD_SECONDS = 5.0
"""How long before its step a rank fault is sent to the agent. The reported step can be two seconds old."""

_EXPECTED_CLASSES = {
    Fault.KILL_RANK: {FailureClass.SIGNAL},
    Fault.STOP_RANK: {FailureClass.HANG},
    Fault.KILL_POD: {FailureClass.POD, FailureClass.NODE},
    Fault.PARTITION: {FailureClass.NODE},
}
"""The failures that each fault can cause in its pod."""


def find_due_drill(snapshot: JobSnapshot, status: Status) -> DrillRecord | None:
    """Return a record for the next planned drill if training has reached its step or is about to."""
    started = sum(record.incarnation is not None for record in status.drills)
    remaining = snapshot.job.spec.drills[started:]
    if not remaining or not snapshot.may_drill or not _is_training(status) or _find_pending(status) is not None:
        return None
    if not _has_current_progress(snapshot):
        return None
    drill = remaining[0]
    progress = status.progress
    lead_steps = snapshot.steps_per_second * LEAD_SECONDS if drill.fault in RANK_FAULTS else 0.0
    if progress is None or progress.step + lead_steps < drill.at_step or progress.step == progress.total_steps:
        return None
    pod = group.find_pod_of_rank(snapshot, drill.rank)
    if pod is None:
        return None  # The group is currently too small to have this rank.
    targets_pod = drill.fault in (Fault.KILL_POD, Fault.PARTITION)
    return DrillRecord(
        fault=drill.fault,
        where=pod.name if targets_pod else f"rank {drill.rank} in {pod.name}",
        step=max(progress.step, drill.at_step),
        rank=drill.rank,
        pod=pod.name,
        incarnation=status.incarnation,
    )


def inject_fault(snapshot: JobSnapshot) -> Iterator[DeletePod | Assign]:
    """Yield the action for the pending drill in the stored status. It is idempotent and repeats until it has worked."""
    drill = _find_pending(snapshot.job.status)
    if drill is None or drill.injected or drill.rank is None:
        return
    for group_rank, pod in group.member_pods(snapshot).items():
        if pod.name != drill.pod or pod.deleting:
            continue
        if drill.fault is Fault.KILL_POD:
            yield DeletePod(pod.name, pod.uid, force=True)
        elif (membership := group.build_membership(snapshot)) is not None:
            assignment = Assignment(
                job_uid=snapshot.job.uid,
                incarnation=membership.incarnation,
                membership=membership,
                group_rank=group_rank,
                joins_survivors=membership.joins_survivors,
                drill=DrillRequest(drill.fault, drill.rank, drill.step),
            )
            yield Assign(pod.uid, assignment)


def apply_report(snapshot: JobSnapshot, status: Status) -> Status:
    """Update the pending drill with what its agent reports: that it has injected the fault, or that it cannot."""
    drill = _find_pending(status)
    report = _find_report(snapshot, drill) if drill is not None else None
    if drill is None or report is None:
        return status
    if report.error is not None:
        return _replace_record(status, drill, replace(drill, injected=False, cause=report.error or "unknown error"))
    if report.injected:
        return _replace_record(status, drill, replace(drill, injected=True, step=report.step or drill.step))
    return status


def apply_failure(snapshot: JobSnapshot, status: Status, cause: MemberFailure) -> Status:
    """Decide whether the pending drill was injected, given the failure that ends its incarnation."""
    drill = _find_pending(status)
    if drill is None or drill.injected:
        return status
    if _is_evidence(snapshot, drill, cause):
        return _replace_record(status, drill, replace(drill, injected=True))
    return _replace_record(status, drill, _cancel(drill, f"another failure came first: {cause.message}"))


def find_injected_fault(job: Job, status: Status, cause: MemberFailure) -> str | None:
    """Return the fault that caused a failure, if a planned drill or `disttrain drill` injected it.

    The command annotates the job before it injects a fault. That marker cannot be missed, because a status write fails
    if the job has changed since it was read.
    """
    marker = job.drill_marker
    pending = _find_pending(status)
    if pending is not None and pending.injected and pending.pod == cause.pod:
        return pending.fault
    if marker is None or (marker.incarnation, marker.pod) != (status.incarnation, cause.pod):
        return None
    # These faults are announced seconds before their step, and the rank may fail by itself in that time.
    unrelated = marker.fault in RANK_FAULTS and cause.failure_class not in _EXPECTED_CLASSES[marker.fault]
    return None if unrelated else marker.fault


def update_records(status: Status, last: Recovery | None, manual: DrillRecord | None) -> tuple[DrillRecord, ...]:
    """Return the new value of `status.drills`.

    Args:
        status: The status with the current records.
        last: The latest recovery, whose measurements are copied to the planned drill that caused it.
        manual: A result of `disttrain drill`, which is appended if it is new.
    """
    records = tuple(_apply_recovery(record, status, last) for record in status.drills)
    if manual is None or manual in records:
        return records
    earlier = [record for record in records if record.incarnation is None]
    expired = earlier[: max(0, len(earlier) + 1 - MAX_MANUAL_RECORDS)]
    return (*(record for record in records if record not in expired), manual)


def _find_pending(status: Status) -> DrillRecord | None:
    """Return the planned drill of the current incarnation if it has no outcome yet."""
    return next((d for d in status.drills if d.incarnation == status.incarnation and d.cause is None), None)


def _apply_recovery(drill: DrillRecord, status: Status, last: Recovery | None) -> DrillRecord:
    if drill.incarnation is None or (drill.cause is not None and drill.failure_class is None):
        return drill
    if last is None or last.incarnation != drill.incarnation:
        return drill if drill.cause is not None else _close_if_over(drill, drill.incarnation, status)
    if last.drill is None or last.pod != drill.pod:
        return replace(drill, cause=f"the restart was attributed to another failure: {last.cause}"[:MAX_CAUSE_LENGTH])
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


def _close_if_over(drill: DrillRecord, incarnation: int, status: Status) -> DrillRecord:
    """Close a drill whose incarnation or job has ended without a failure."""
    if incarnation < status.incarnation:
        event = "the group was reconfigured"
    elif status.completion_time is not None:
        event = "the job ended"
    else:
        return drill
    if drill.injected:
        return replace(drill, cause=f"{event} before the fault was detected")
    return _cancel(drill, f"{event} before it")


def _cancel(drill: DrillRecord, reason: str) -> DrillRecord:
    # Agents confirm the signals that they send. A deletion or a partition may have begun without being detected yet.
    return replace(drill, injected=False if drill.fault in RANK_FAULTS else None, cause=reason[:MAX_CAUSE_LENGTH])


def _replace_record(status: Status, old: DrillRecord, new: DrillRecord) -> Status:
    return replace(status, drills=tuple(new if drill is old else drill for drill in status.drills))


def _find_report(snapshot: JobSnapshot, drill: DrillRecord) -> DrillReport | None:
    report = next((pod.report for pod in group.all_member_pods(snapshot) if pod.name == drill.pod), None)
    if report is None or report.incarnation != drill.incarnation or report.drill is None:
        return None
    request = report.drill.request
    matches = (request.fault, request.rank, request.at_step) == (drill.fault, drill.rank, drill.step)
    return report.drill if matches else None


def _is_evidence(snapshot: JobSnapshot, drill: DrillRecord, cause: MemberFailure) -> bool:
    """Return whether a failure shows that a fault was injected although no agent has confirmed it."""
    if cause.pod != drill.pod:
        return False
    if drill.fault is Fault.KILL_POD and any(pod.name == drill.pod and pod.deleting for pod in snapshot.pods):
        return True
    # Only an agent from an older release sends a signal without reporting it.
    if drill.fault in RANK_FAULTS and (cause.rank != drill.rank or _find_report(snapshot, drill) is not None):
        return False
    return cause.failure_class in _EXPECTED_CLASSES.get(drill.fault, ())


def _has_current_progress(snapshot: JobSnapshot) -> bool:
    """After a resize or a resume, `status.progress` is from the previous group until the new one finishes a step."""
    reports = (pod.report for pod in group.member_pods(snapshot).values() if pod.report is not None)
    return any(r.incarnation == snapshot.job.status.incarnation and r.progress is not None for r in reports)


def _is_training(status: Status) -> bool:
    last = status.last_recovery
    conditions = status.conditions
    recovered = last is None or last.recover_seconds is not None
    return (
        recovered and is_true(conditions, ConditionType.RUNNING) and not is_true(conditions, ConditionType.RESTARTING)
    )
