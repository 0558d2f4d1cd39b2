"""Marks the failures that `disttrain drill` causes and records its results. Both arrive in an annotation on the job."""

from __future__ import annotations

from disttrain_contract.drill import Fault
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import DrillRecord, Job

MAX_RECORDS = 16
"""The number of results that the status retains."""

_EXPECTED_CLASSES = {Fault.KILL_RANK: FailureClass.SIGNAL, Fault.STOP_RANK: FailureClass.HANG}
"""These faults are announced seconds before their step, and the rank may fail in another way in that time."""


def find_injected_fault(job: Job, incarnation: int, pod: str | None, failure_class: FailureClass) -> str | None:
    """Return the fault that caused a failure, if a drill injected it.

    The command annotates the job before it injects a fault. That marker cannot be missed, because a status write fails
    if the job has changed since it was read.
    """
    marker = job.drill_marker
    if marker is None or (marker.incarnation, marker.pod) != (incarnation, pod):
        return None
    return marker.fault if _EXPECTED_CLASSES.get(marker.fault) in (None, failure_class) else None


def record_result(job: Job) -> tuple[DrillRecord, ...]:
    """Return `status.drills`, with the result in the job's annotation appended if it is new."""
    records = job.status.drills
    if job.drill_result is None or job.drill_result in records:
        return records
    return (*records, job.drill_result)[-MAX_RECORDS:]
