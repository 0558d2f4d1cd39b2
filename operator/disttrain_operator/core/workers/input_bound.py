"""Warns of a job whose median rank waits for its data. A single such rank is a straggler instead."""

from __future__ import annotations

from datetime import datetime

from disttrain_contract.input_wait import InputWait
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.warnings import clear_warnings, set_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import progress
from disttrain_operator.core.workers.members import list_current_reports, member_indices

INPUT_BOUND = "InputBound"


def update_warning(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Set or clear the warning. It stays as it is once the workers begin to finish, and while a report is missing."""
    if status.finished or not progress.has_all_reports(observed):
        return status
    waits = [report.input_wait for report in list_current_reports(observed) if report.input_wait is not None]
    if 2 * sum(wait.pod_fraction for wait in waits) <= len(member_indices(observed.job)):
        return clear_warnings(status, WarningType.INPUT)
    return set_warning(status, WarningType.INPUT, INPUT_BOUND, describe_wait(waits[0]), now)


def describe_wait(wait: InputWait) -> str:
    """Return the message of the warning."""
    finding = f"the job is limited by its data loading: rank {wait.rank} waits for data for {wait.share:.0%} of a step"
    cpus = f"{wait.cpus:.3g} CPUs"
    if wait.cpus == 1:
        cpus = "1 CPU"
    if wait.loader_workers:
        workers = format_count(wait.loader_workers, "worker")
        return (
            f"{finding}. Its DataLoader has {workers}, and its pod may use {cpus}. Give it more of both, or run it "
            "with num_workers=0 to see the slow line"
        )
    if wait.lines:
        finding += ", at " + ", ".join(f"{line.location} ({line.share:.0%})" for line in wait.lines)
    return f"{finding}. Make the loading faster, or move it to the workers of a DataLoader; the pod may use {cpus}"
