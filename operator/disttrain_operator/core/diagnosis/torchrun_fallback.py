"""Decides whether a script that keeps failing after a restore gets one start as it would under torchrun.

A restore can itself be the cause: it sets variables back that the script has changed to avoid the error, or it repeats
a step whose output already exists. The job then continues without restores, and its checkpoints stay where they are.
An ordinary bug gets no such start, because its first attempt has already been one.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_contract.features import DISABLE_VARIABLE, Feature
from disttrain_operator.core.diagnosis import faults, rollback
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import (
    MAX_CAUSE_LENGTH,
    ObservedJob,
    Status,
    TimeBucket,
    TorchrunFallback,
)
from disttrain_operator.core.workers import progress
from disttrain_operator.core.workers.members import list_current_reports

DESCRIPTION = (
    "the script keeps failing after its state is restored, so it now starts as it would under torchrun, with only its "
    "own saves. The job's checkpoints are kept, but it gets no new ones"
)
_PROGRAM_ERRORS = frozenset({FailureClass.CODE, FailureClass.OOM, FailureClass.RECOVERY})


def may_help(observed: ObservedJob, status: Status, cause: MemberFailure) -> bool:
    """Return whether a restore may have caused the failure that is about to end the job, and that `status` has."""
    if observed.job.spec.runs_task or status.torchrun_fallback is not None or status.without_progress < 2:
        return False
    restore = progress.find_restore(observed)
    sources = [restore and restore.source, *(each.source for each in status.earlier_recoveries[-1:])]
    has_restored = cause.failure_class is FailureClass.RECOVERY or not progress.RESTORED_SOURCES.isdisjoint(sources)
    return has_restored and cause.failure_class in _PROGRAM_ERRORS and not _would_repeat(observed, status, cause)


def _would_repeat(observed: ObservedJob, status: Status, cause: MemberFailure) -> bool:
    """Return whether a start without a restore has failed in this way, and another would find the same inputs."""
    attached = filter(None, (report.instrumentation for report in list_current_reports(observed)))
    if any(each.own_resume_step or each.reads_own_files for each in attached):
        return False
    signature = faults.compute_signature(cause)
    return any(each.is_unrestored and each.signature == signature for each in status.occurrences)


def repeats_little(observed: ObservedJob, status: Status) -> bool:
    """Return whether the script has a recent save of its own, or has trained so little that it may start over."""
    attached = filter(None, (report.instrumentation for report in list_current_reports(observed)))
    own_step = max((each.own_resume_step for each in attached), default=0)
    # A script may resume from a best model that it has saved long ago.
    has_own_resume = 2 * own_step > (status.progress.step if status.progress is not None else 0)
    return has_own_resume or _has_trained_little(status)


def describe_refusal(observed: ObservedJob) -> str:
    """Return a sentence that says why only the user may decide on such a start, and how."""
    why = "training would start over"
    if observed.job.run.require_exact:
        why = "spec.recovery.requireExact is set"
    return (
        f"A start without a restore, as under torchrun, was not tried because {why}. To try it, submit the job again "
        f"with the variable {DISABLE_VARIABLE}={Feature.RECOVERY.value}"
    )


def _has_trained_little(status: Status) -> bool:
    if status.inherited_step:
        return False
    seconds = status.goodput.seconds.get(TimeBucket.PRODUCTIVE, 0.0)
    planned_seconds = 0.0
    if status.progress is not None and status.progress.steps_per_second:  # This includes the steps of earlier jobs.
        seconds = max(seconds, status.progress.step / status.progress.steps_per_second)
        planned_seconds = (status.progress.total_steps or 0) / status.progress.steps_per_second
    return seconds <= rollback.compute_limit(planned_seconds)


def begin(status: Status, cause: MemberFailure, message: str) -> Status:
    """Return the status for the next incarnation, without the failures that the restores may have caused."""
    step = max(cause.step or 0, (status.last_recovery and status.last_recovery.step) or 0)
    return replace(
        status,
        progress=status.progress and replace(status.progress, metrics={}),  # An observed script reports none.
        torchrun_fallback=TorchrunFallback(
            incarnation=status.incarnation + 1, step=step, cause=message[:MAX_CAUSE_LENGTH]
        ),
        instrumentation=None,
        training=None,
        occurrences=(),
        charges=status.charges[-1:],
    )


def describe_failure(status: Status, cause: MemberFailure) -> str | None:
    """Return the message with which the job fails because a start without a restore has not helped, or None."""
    tried = status.torchrun_fallback
    if tried is None or cause.failure_class not in _PROGRAM_ERRORS:
        return None
    if status.progress is not None and status.progress.saved_step == 0 and not _has_trained_little(status):
        return f"{cause.message}. The job is not restarted, because it runs without restores and has no save of its own"
    if tried.incarnation != status.incarnation or (cause.step or 0) > tried.step:
        return None
    error = "in the same way" if cause.message in tried.cause else f"too: {cause.message}"
    return f"{tried.cause}. A start without a restore, as under torchrun, has failed {error}"
