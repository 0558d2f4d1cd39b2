"""Decides from which state the next incarnation starts. `escalation` decides where it runs.

The rule is that a job never continues from a state that is known to be incomplete. `choose_source` takes the first row
that applies:

| What the failure says about the source   | Condition                                     | Next source    |
|------------------------------------------|-----------------------------------------------|----------------|
| Nothing, or that repeated steps differ   |                                               | `MEMORY`       |
| It may be the cause                      |                                               | `MEMORY_AGAIN` |
| It made no step, or lost the position    | It was the first attempt with a snapshot      | `MEMORY_AGAIN` |
| It is incomplete, or lost the position   | `requireExact`, or going back has not helped  | `STOP`         |
| It lost the position, or fails to load   | `allowIncomplete`, which the user has set     | `INCOMPLETE`   |
| It is incomplete, or lost the position   | It is the first such state of its call        | `EARLIER`      |
| It is incomplete, or lost the position   | Otherwise                                     | `OWN_RESUME`   |
| It made no step, or fails to load        |                                               | `CHECKPOINT`   |
| The program fails after every restore    | Starting as under torchrun repeats little     | `UNPROTECTED`  |
| The program fails after every restore    | Otherwise                                     | `STOP`         |

A source is the newest state that the ranks may take. If it does not exist, they take the next one by themselves, down
to the program's own resume and step 0. Only they can see which states exist, so `rollback` tells them how far back they
may go, and they fail the job with all state kept if nothing lies within that limit.

A restore can itself cause an error, as when it sets a variable back that the script has changed to avoid that error. So
a script that keeps failing after its restores gets one `UNPROTECTED` start. An ordinary bug gets none, because its
first attempt has already been one.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.features import DISABLE_VARIABLE, Feature
from disttrain_contract.messages import RecoveryMode
from disttrain_operator.core.diagnosis import attempt, faults, rollback
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import (
    MAX_CAUSE_LENGTH,
    ObservedJob,
    Pod,
    SnapshotUse,
    Source,
    Status,
    TimeBucket,
    TorchrunFallback,
)
from disttrain_operator.core.workers import group, program, progress
from disttrain_operator.core.workers.members import list_current_reports, member_indices

UNPROTECTED_MESSAGE = (
    "the script keeps failing after its state is restored, so it now starts as it would under torchrun, with only its "
    "own saves. The job's checkpoints are kept, but it gets no new ones"
)
_PROGRAM_ERRORS = frozenset({FailureClass.CODE, FailureClass.OOM, FailureClass.RECOVERY})


class SourceFault(Enum):
    """What a failure says about the source from which its incarnation has started."""

    NONE = auto()
    POSSIBLE = auto()
    """It came before the first new step, but the same fault had also started the recovery, or no recovery is open."""
    STEPS_DIFFER = auto()
    """Repeated steps have differed, and a second repetition will show whether the program is noisy."""
    NO_STEP = auto()
    """The ranks have failed or stalled before their first step."""
    FAILS_TO_LOAD = auto()
    """The program has raised a new error with the state that the runtime adds to its framework's."""
    LOST_POSITION = auto()
    INCOMPLETE = auto()
    KEEPS_FAILING = auto()
    """The program has failed so often after its restores that the job would end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceHistory:
    """What the job has tried in its current recovery, and what its user permits.

    Attributes:
        is_first_snapshot_attempt: Whether the failed incarnation was the first one to load its snapshot.
        earlier: `EARLIER` or `OWN_RESUME` if this recovery has already sent the same training call there.
        can_go_back: False if the recovery has too many rollbacks.
        allows_incomplete: Whether the ranks may continue from an incomplete state.
        requires_exact: The value of `spec.recovery.requireExact`.
        repeats_little: Whether a start without any restore would stay within `rollback.compute_limit`.
    """

    is_first_snapshot_attempt: bool = False
    earlier: Source | None = None
    can_go_back: bool = True
    allows_incomplete: bool = False
    requires_exact: bool = False
    repeats_little: bool = False


def choose_source(history: SourceHistory, fault: SourceFault) -> Source:
    """Return the source of the next incarnation, by the table of this module."""
    if fault in (SourceFault.NONE, SourceFault.STEPS_DIFFER):
        return Source.MEMORY
    if fault is SourceFault.POSSIBLE:
        return Source.MEMORY_AGAIN
    if fault is SourceFault.KEEPS_FAILING:
        if history.repeats_little and not history.requires_exact:
            return Source.UNPROTECTED
        return Source.STOP
    if history.is_first_snapshot_attempt and fault is not SourceFault.INCOMPLETE:
        return Source.MEMORY_AGAIN
    if fault is SourceFault.NO_STEP:
        return Source.CHECKPOINT
    may_be_incomplete = history.allows_incomplete and not history.requires_exact
    if may_be_incomplete and fault is not SourceFault.INCOMPLETE:
        return Source.INCOMPLETE
    if fault is SourceFault.FAILS_TO_LOAD:
        return Source.CHECKPOINT
    return _choose_complete_source(history)


def _choose_complete_source(history: SourceHistory) -> Source:
    if history.requires_exact or not history.can_go_back or history.earlier is Source.OWN_RESUME:
        return Source.STOP
    if history.earlier is None:
        return Source.EARLIER
    return Source.OWN_RESUME


# The source after a failure


@dataclass(frozen=True, slots=True)
class SourceChoice:
    """The source of the next incarnation.

    Attributes:
        source: The result of `choose_source`.
        why: Why it differs from that of the failed incarnation.
        failed_method: The method of the attempt that is given up. None if the failure is one of its own, and counts.
    """

    source: Source
    why: str = ""
    failed_method: RecoveryMode | None = None


def choose_after_failure(
    observed: ObservedJob, status: Status, cause: MemberFailure, method: RecoveryMode | None, fault: SourceFault
) -> SourceChoice:
    """Choose the next source, given the result of `classify_fault`. See there for the other arguments."""
    source = choose_source(_describe_history(observed, status, cause, method), fault)
    if source is Source.STOP:
        return SourceChoice(source, _describe_stop(observed))
    if fault in (SourceFault.NONE, SourceFault.POSSIBLE):
        return SourceChoice(source)
    if source is Source.INCOMPLETE and not attempt.has_open_method(observed, status):
        # Only a recorded failure can hold that source, and a resumed job has none.
        return SourceChoice(source, describe_change(cause, SourceFault.LOST_POSITION, source))
    return SourceChoice(source, describe_change(cause, fault, source), method or attempt.find_restored_method(observed))


def choose_after_stall(status: Status, method: RecoveryMode, why: str) -> SourceChoice:
    """Choose the next source if `method` will not lead to a step, although no rank has failed."""
    history = SourceHistory(is_first_snapshot_attempt=attempt.is_first_snapshot_attempt(status, method))
    return SourceChoice(choose_source(history, SourceFault.NO_STEP), why, method)


def classify_fault(
    status: Status, cause: MemberFailure, method: RecoveryMode | None, *, has_returned: bool
) -> SourceFault:
    """Return what a failure says about the source of its incarnation.

    Args:
        status: The status with the latest reports applied.
        cause: The root cause of the failure.
        method: The result of `attempt.find_failed_method`.
        has_returned: Whether the same fault has started the recovery.
    """
    if cause.repetition is not None:
        return SourceFault.STEPS_DIFFER
    has_no_position = status.last_recovery is not None and status.last_recovery.uses_plain_resume
    if cause.has_lost_position and not has_no_position:
        return SourceFault.LOST_POSITION
    if cause.incomplete is not None:
        return SourceFault.INCOMPLETE
    if method is None and cause.failure_class is not FailureClass.RECOVERY:
        return SourceFault.NONE
    if method is None or has_returned:
        return SourceFault.POSSIBLE
    if cause.failure_class is FailureClass.CODE and (method is RecoveryMode.CHECKPOINT or _is_only_loop_state(status)):
        return SourceFault.FAILS_TO_LOAD
    return SourceFault.NO_STEP


def _is_only_loop_state(status: Status) -> bool:
    """Return whether the snapshot is a loop's only state, which may still work without its position."""
    last, attached = status.last_recovery, status.instrumentation
    if last is None or last.uses_plain_resume or attached is None or attached.integration != "Loop":
        return False
    return status.checkpoint is None


def _describe_history(
    observed: ObservedJob, status: Status, cause: MemberFailure, method: RecoveryMode | None
) -> SourceHistory:
    """Return what the job has tried so far. See `classify_fault` for the arguments."""
    # The ranks name no state to give up if going back would not help, as when their input is used up.
    cannot_go_back = cause.has_lost_position and cause.incomplete is None
    history = SourceHistory(
        is_first_snapshot_attempt=attempt.is_first_snapshot_attempt(status, method),
        allows_incomplete=observed.job.spec.allows_incomplete or cannot_go_back,
        requires_exact=observed.job.run.require_exact,
    )
    if (state := cause.incomplete) is None:
        return history
    earlier = rollback.find_earlier_source(status, state)
    return replace(history, earlier=earlier, can_go_back=rollback.has_room(status, state))


def record_findings(observed: ObservedJob, status: Status, cause: MemberFailure, source: Source) -> Status:
    """Return the status with what the next ranks must know about the state that these have tried."""
    if cause.repetition is not None:
        status = replace(status, repetition=cause.repetition)
    elif cause.incomplete is not None and source in (Source.EARLIER, Source.OWN_RESUME):
        status = rollback.record_rollback(status, cause.incomplete, source)
    else:
        return status
    # The ranks may have passed the step of the failure before they knew, which has not completed its recovery.
    last, report = status.last_recovery, attempt.get_first_report(observed)
    restore = report.restore if report is not None else None
    if last is not None and restore is not None and (last.source, last.restored_step) == (restore.source, restore.step):
        status = replace(status, last_recovery=replace(last, recover_seconds=None))
    return status


def describe_change(cause: MemberFailure, fault: SourceFault, source: Source) -> str:
    """Return why the next incarnation has another source."""
    failure = cause.describe()
    if source is Source.INCOMPLETE and fault is SourceFault.FAILS_TO_LOAD:
        return f"an exact recovery is given up, because the program failed with disttrain's additions in {failure}"
    if source is Source.INCOMPLETE:
        return f"the exact position is given up, because in {failure}"
    if source in (Source.EARLIER, Source.OWN_RESUME):
        return f"training goes back, because {cause.message}"
    if fault is SourceFault.STEPS_DIFFER:
        return cause.message
    return failure


def _describe_stop(observed: ObservedJob) -> str:
    """Return the sentences that follow the failure with which the job ends for lack of a complete state."""
    if observed.job.run.require_exact:
        return "The job fails because spec.recovery.requireExact is set"
    return (
        "Going back has not led to a complete state, so the job has stopped and keeps all that it has stored. To "
        "continue from its newest stored state anyway, create the job again with spec.recovery.allowIncomplete: true "
        "(--allow-incomplete)"
    )


# A start without a restore, as under torchrun


def choose_after_last_failure(observed: ObservedJob, status: Status) -> Source:
    """Return `UNPROTECTED` or `STOP` for a job that `may_need_unprotected_start`."""
    requires_exact = observed.job.run.require_exact
    history = SourceHistory(requires_exact=requires_exact, repeats_little=repeats_little(observed, status))
    return choose_source(history, SourceFault.KEEPS_FAILING)


def may_need_unprotected_start(observed: ObservedJob, status: Status, cause: MemberFailure) -> bool:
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


def describe_refused_start(observed: ObservedJob) -> str:
    """Return a sentence that says why only the user may decide on a start without a restore, and how."""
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


def begin_unprotected_start(status: Status, cause: MemberFailure, message: str) -> Status:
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


def describe_failed_start(status: Status, cause: MemberFailure) -> str | None:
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


# The record in the status


def record_source(
    status: Status, source: Source, use: SnapshotUse | None, failed_method: RecoveryMode | None = None
) -> Status:
    """Return the status of a new incarnation with the fields from which its ranks learn their source.

    Args:
        status: The status of the incarnation that has failed.
        source: The result of `choose_source`.
        use: The result of `choose_snapshot_use` for the new members.
        failed_method: The method of the attempt that is given up, unless the failure is one of its own.
    """
    if failed_method is RecoveryMode.MEMORY and source is not Source.MEMORY:
        use = SnapshotUse.EXPECTED  # Without one in memory, the ranks have loaded a stored snapshot.
    if leaves_snapshot(source, failed_method):
        use = SnapshotUse.REJECTED
    elif source > Source.CHECKPOINT:
        use = None  # The pods keep the snapshot, in case the job has to fail after all.
    elif source > Source.MEMORY and use is SnapshotUse.EXPECTED:
        use = SnapshotUse.RETRIED
    last = status.last_recovery
    if source is Source.INCOMPLETE and last is not None:
        last = replace(last, plain_resume=True)
    return replace(status, snapshot_use=use, last_recovery=last)


def leaves_snapshot(source: Source, failed_method: RecoveryMode | None) -> bool:
    """Return whether the next incarnation drops the snapshot, and starts from a checkpoint."""
    return source is Source.CHECKPOINT or (source is Source.INCOMPLETE and failed_method is RecoveryMode.CHECKPOINT)


def choose_snapshot_use(
    observed: ObservedJob, status: Status, members: tuple[int, ...], pods_to_replace: tuple[str, ...] = ()
) -> SnapshotUse | None:
    """Return EXPECTED if a group of `members` should be able to continue from a snapshot, unless it is rejected.

    This only selects how the ranks are started. They find out by themselves whether a snapshot is complete and fits.
    """
    if is_rejection_pending(observed):
        return SnapshotUse.REJECTED
    job = observed.job
    attached = status.instrumentation
    if attached is None or not program.takes_snapshots(attached) or group.drops_memory(replace(job, status=status)):
        return None
    if (job.spec.resize_needs_checkpoint or not attached.can_resize) and len(members) != len(member_indices(job)):
        return None
    pods = (p for p in group.member_pods(observed).values() if p.index in members and p.uid not in pods_to_replace)
    return SnapshotUse.EXPECTED if any(map(_may_have_snapshot, pods)) else None


def is_rejection_pending(observed: ObservedJob) -> bool:
    """Return whether the pods may still hold a rejected snapshot, which they drop only when their ranks start."""
    status = observed.job.status
    if status.snapshot_use is not SnapshotUse.REJECTED or not group.is_reforming(status):
        return False
    # The ranks may have trained while no operator was watching.
    reports = (pod.report for pod in observed.pods if pod.report is not None and pod.report.has_snapshot)
    return not any(r.incarnation == status.incarnation and r.state is not AgentState.IDLE for r in reports)


def _may_have_snapshot(pod: Pod) -> bool:
    """Count a pod that still trains, because a snapshot alone causes no report, and a stop takes one."""
    is_running = pod.report is not None and pod.report.state is AgentState.RUNNING
    return group.has_snapshot(pod) or (is_running and group.is_staying(pod) and group.takes_snapshots(pod))
