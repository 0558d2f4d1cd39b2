"""Goodput accounting: attributes every second of a job's life to one `TimeBucket`.

Goodput is the fraction of the time that is spent on new training steps. `plan` updates the ledger in the status. One
bucket is open at a time and its duration is added only when it closes, so steady training causes no status writes.

A bucket changes at the time that the agents report, so the result is the same if the operator was down meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import groupby, pairwise

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint
from disttrain_operator.core import timing
from disttrain_operator.core.conditions import ConditionType, WarningType, find, is_true
from disttrain_operator.core.diagnosis import failure, hangs
from disttrain_operator.core.model import (
    MAX_TIMELINE_ENTRIES,
    GoodputLedger,
    ObservedJob,
    Recovery,
    Spec,
    Status,
    TimeBucket,
)
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.core.workers import program, progress, step_times

_UNSCHEDULED_REASONS = frozenset({"Unschedulable", "SchedulingGated", "WaitingForScheduler"})
_LOST_POD_CLASSES = (FailureClass.NODE, FailureClass.POD)


def update_ledger(observed: ObservedJob, status: Status, now: datetime) -> GoodputLedger:
    """Return the ledger for the job's next status."""
    job = observed.job
    ledger = _move_detection(status.goodput, job.status.last_recovery, status.last_recovery)
    is_restart = job.status.last_recovery is not None
    if program.reports_steps(job.spec, status) and not program.reports_steps(job.spec, job.status):
        ledger = _withdraw_productive_time(record_startup(ledger, is_restart=is_restart), status.start_time)
    ledger = _catch_up(observed, status, ledger, now)
    if _has_failed_without_step(observed, status):
        ledger = record_startup(ledger, is_restart=is_restart)
    bucket = select_bucket(job.spec, replace(status, goodput=ledger))
    is_starting = ledger.current is TimeBucket.STARTING and program.reports_steps(job.spec, status)
    if bucket is TimeBucket.PRODUCTIVE and is_starting and not _has_made_step(observed):
        bucket = TimeBucket.STARTING  # After a suspension, the status still has the step of the earlier ranks.
    if (interruption := _find_interruption(observed, status, ledger, bucket, now)) is not None and ledger.since:
        ledger = switch_bucket(ledger, interruption[0], min(max(interruption[1], ledger.since), now))
    ledger = switch_bucket(record_checkpoint_stall(ledger, job.status.checkpoint, status.checkpoint, now), bucket, now)
    before = job.status.progress
    if bucket is not None and status.progress is not None and (before is None or before.step != status.progress.step):
        ledger = _record_straggler(ledger, status, status.progress.step - before.step if before else 0, now)
        ledger = replace(ledger, last_step_at=step_times.find_last_step(observed, now) or now)
    return ledger


def _has_made_step(observed: ObservedJob) -> bool:
    """Return whether the ranks of the current incarnation have completed a step."""
    reported, restore = progress.find_progress(observed), progress.find_restore(observed)
    return reported is not None and (restore is None or reported.step != restore.step)


def _has_failed_without_step(observed: ObservedJob, status: Status) -> bool:
    """Return whether a program that has reported no step has just failed, other than by the loss of a pod."""
    last = _find_new_failure(observed, status)
    if last is None or last.failure_class in _LOST_POD_CLASSES:
        return False
    return not program.reports_steps(observed.job.spec, status)


def _find_new_failure(observed: ObservedJob, status: Status) -> Recovery | None:
    before, last = observed.job.status.last_recovery, status.last_recovery
    return last if last is not None and (before is None or before.incarnation != last.incarnation) else None


def _withdraw_productive_time(ledger: GoodputLedger, since: datetime | None) -> GoodputLedger:
    """Count a command's attempts since it became active as its start, now that it turns out to report steps."""
    # A resumed local run has the ledger of the earlier one, but not its steps.
    attempts = {
        start: (end - start).total_seconds()
        for (bucket, start), (_, end) in pairwise(ledger.timeline)
        if bucket is TimeBucket.PRODUCTIVE and (since is None or start >= since)
    }
    seconds = dict(ledger.seconds)
    productive = seconds.pop(TimeBucket.PRODUCTIVE, 0.0)
    if not (withdrawn := min(productive, sum(attempts.values()))):
        return ledger
    if (kept := round(productive - withdrawn, 3)) > 0:
        seconds[TimeBucket.PRODUCTIVE] = kept
    entries = ((TimeBucket.STARTING if start in attempts else bucket, start) for bucket, start in ledger.timeline)
    timeline = tuple(next(equal) for _, equal in groupby(entries, lambda entry: entry[0]))
    return replace(ledger, seconds=seconds, timeline=timeline).add(TimeBucket.STARTING, withdrawn)


def _record_straggler(ledger: GoodputLedger, status: Status, steps: int, now: datetime) -> GoodputLedger:
    """Count the time that a straggler has added to new steps as `STALLED`, unless the program causes it."""
    straggler = status.progress.straggler if status.progress is not None else None
    if straggler is None or ledger.current is not TimeBucket.PRODUCTIVE or ledger.since is None:
        return ledger
    lost = min(steps * straggler.lost_seconds, (now - ledger.since).total_seconds())
    if not lost > 0 or any(tolerance.failure_class is FailureClass.STRAGGLER for tolerance in status.tolerances):
        return ledger
    return replace(ledger, since=ledger.since + timedelta(seconds=lost)).add(TimeBucket.STALLED, lost)


def _catch_up(observed: ObservedJob, status: Status, ledger: GoodputLedger, now: datetime) -> GoodputLedger:
    """Apply the changes of bucket that the agents report and that the operator has missed."""
    if ledger.current in (TimeBucket.STARTING, TimeBucket.RECOVERING, TimeBucket.RECOMPUTING):
        for bucket, time in _list_first_steps(observed, status, now):
            if time is not None and ledger.since is not None and ledger.since < time < now - step_times.REPORT_DELAY:
                ledger = switch_bucket(ledger, bucket, time)
    for start, end in step_times.list_ended_stalls(observed, now):
        if (current := ledger.current) is None or ledger.since is None or end - ledger.since < step_times.REPORT_DELAY:
            continue  # It is counted already.
        if current in step_times.TRAINING_BUCKETS:
            ledger = switch_bucket(switch_bucket(ledger, TimeBucket.STALLED, max(start, ledger.since)), current, end)
        elif current is TimeBucket.STALLED and now - end > step_times.REPORT_DELAY:
            ledger = switch_bucket(ledger, TimeBucket.PRODUCTIVE, end)
    return ledger


def _list_first_steps(
    observed: ObservedJob, status: Status, now: datetime
) -> Iterator[tuple[TimeBucket, datetime | None]]:
    """Yield when the current incarnation began to repeat lost steps, and when it began to make new ones."""
    if not program.reports_steps(observed.job.spec, status):
        yield TimeBucket.PRODUCTIVE, step_times.find_start(observed, now)
        return
    before = observed.job.status
    restore = progress.find_restore(observed)
    if restore is not None and program.precedes_training(restore, before):
        return
    last = before.last_recovery
    is_open = last is not None and (last.recover_seconds is None or before.goodput.current is TimeBucket.RECOMPUTING)
    reached = before.resized_at_step or (last.step if last is not None and is_open else None) or 0
    if restore is None or restore.source == progress.UNKNOWN_SOURCE or program.begins_next_training(restore, before):
        reached = 0
    elif reached > restore.step:
        yield TimeBucket.RECOMPUTING, step_times.find_step(observed, 0, now)
    yield TimeBucket.PRODUCTIVE, step_times.find_step(observed, reached + 1, now)


def _find_interruption(
    observed: ObservedJob, status: Status, ledger: GoodputLedger, bucket: TimeBucket | None, now: datetime
) -> tuple[TimeBucket, datetime] | None:
    """Return the bucket and the start of a standstill that ends the open bucket before `now`."""
    if bucket is TimeBucket.STALLED and (hang := hangs.find_stall(observed)) is not None:
        return bucket, step_times.find_stall_start(observed, now) or now - timedelta(seconds=hang.stall.seconds)
    new = _find_new_failure(observed, status)
    start = new.failed_at if new is not None else None
    if ledger.current in step_times.TRAINING_BUCKETS and bucket not in step_times.TRAINING_BUCKETS:
        if is_true(status.conditions, ConditionType.SUCCEEDED):
            start = step_times.find_exit(observed, now)
        elif new or failure.find_failures(observed):  # A suspension or a deadline takes precedence over a failure.
            start = timing.earliest(start, step_times.find_standstill(observed, now))
            if start is not None and (last_step := step_times.find_last_step(observed, now)) is not None:
                # A pod may have been silent for long while its ranks trained.
                start = last_step if last_step - start > step_times.REPORT_DELAY else start
    return (TimeBucket.DETECTING, start) if start is not None and start < now else None


def _move_detection(ledger: GoodputLedger, before: Recovery | None, after: Recovery | None) -> GoodputLedger:
    """Count the time as productive by which the last failure has turned out to be later."""
    if before is None or after is None or before.incarnation != after.incarnation:
        return ledger
    detecting = ledger.seconds.get(TimeBucket.DETECTING, 0.0)
    if (moved := min((after.failed_at - before.failed_at).total_seconds(), detecting)) <= 0:
        return ledger
    timeline = tuple(
        (bucket, after.failed_at if bucket is TimeBucket.DETECTING and start == before.failed_at else start)
        for bucket, start in ledger.timeline
    )
    seconds = {**ledger.seconds, TimeBucket.DETECTING: round(detecting - moved, 3)}
    return replace(ledger, seconds=seconds, timeline=timeline).add(TimeBucket.PRODUCTIVE, moved)


def select_bucket(spec: Spec, status: Status) -> TimeBucket | None:
    """Return the bucket that should be open for a status, or None if the job or its program has finished.

    A program that reports no steps counts as productive while it is running. `update_ledger` may correct that later.
    """
    conditions = status.conditions
    if is_true(conditions, ConditionType.SUCCEEDED) or is_true(conditions, ConditionType.FAILED) or status.outputs:
        return None
    suspended = find(conditions, ConditionType.SUSPENDED)
    if suspended is not None and suspended.reason in ("Suspended", "Suspending"):
        return TimeBucket.SUSPENDED
    running = is_true(conditions, ConditionType.RUNNING)
    if _is_queued(status):
        return TimeBucket.QUEUED
    if status.hold is not None or (running and find_warning(status, WarningType.STUCK)):
        return TimeBucket.STALLED
    last = status.last_recovery
    if last is not None and last.incarnation < status.incarnation:
        if not program.has_resumed(spec, status):
            # `lost_steps` is set once the state has been restored.
            is_recomputing = last.lost_steps and program.is_managed(spec, status)
            return TimeBucket.RECOMPUTING if is_recomputing else TimeBucket.RECOVERING
        if running and _is_script_recomputing(spec, status, last):
            return TimeBucket.RECOMPUTING
    if not running or (program.reports_steps(spec, status) and status.progress is None):
        return TimeBucket.STARTING
    if status.resized_at_step is not None and status.lost_steps:
        return TimeBucket.RECOMPUTING
    return TimeBucket.PRODUCTIVE


def _is_queued(status: Status) -> bool:
    admitted = find(status.conditions, ConditionType.ADMITTED)
    if status.incarnation == 0 or (admitted is not None and admitted.status == "False"):
        return True
    running = is_true(status.conditions, ConditionType.RUNNING)
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    return not running and ready is not None and ready.reason in _UNSCHEDULED_REASONS


def _is_script_recomputing(spec: Spec, status: Status, last: Recovery) -> bool:
    """Return whether an observed script, whose recovery ends with its first step, is still repeating lost steps."""
    if program.is_managed(spec, status) or not last.lost_steps or status.progress is None:
        return False
    if status.goodput.current is TimeBucket.PRODUCTIVE:
        return False  # The low step belongs to the command's next training.
    return status.incarnation == last.incarnation + 1 and status.progress.step <= (last.step or 0)


def record_startup(ledger: GoodputLedger, *, is_restart: bool) -> GoodputLedger:
    """Correct the open bucket of a command that turns out not to have been training until now."""
    if ledger.current is not TimeBucket.PRODUCTIVE:
        return ledger
    bucket = TimeBucket.RECOVERING if is_restart else TimeBucket.STARTING
    ledger = replace(ledger, current=bucket)
    return _extend_timeline(ledger, bucket, ledger.timeline[-1][1]) if ledger.timeline else ledger


def switch_bucket(ledger: GoodputLedger, bucket: TimeBucket | None, now: datetime) -> GoodputLedger:
    """Close the open bucket and open `bucket`, unless it is already open. None opens no bucket."""
    if bucket is ledger.current:
        return ledger
    if ledger.current is not None and ledger.since is not None:
        ledger = ledger.add(ledger.current, (now - ledger.since).total_seconds())
    if bucket is None:
        return replace(ledger, current=None, since=None, last_step_at=None)
    return _extend_timeline(replace(ledger, current=bucket, since=now), bucket, now)


def _extend_timeline(ledger: GoodputLedger, bucket: TimeBucket, start: datetime) -> GoodputLedger:
    """Let `bucket` cover the timeline from `start` on. It changes only with the open bucket, so it adds no write."""
    timeline = tuple(entry for entry in ledger.timeline if entry[1] < start)
    if not timeline or timeline[-1][0] is not bucket:
        timeline += ((bucket, start),)
    return replace(ledger, timeline=timeline[-MAX_TIMELINE_ENTRIES:])


def record_checkpoint_stall(
    ledger: GoodputLedger, before: Checkpoint | None, after: Checkpoint | None, now: datetime
) -> GoodputLedger:
    """Move the time for which checkpoints blocked training from `PRODUCTIVE` to `CHECKPOINT_STALL`.

    Each commit reports the total for its incarnation, so the difference between `before` and `after` is new.
    """
    if after is None or (before is not None and (before.incarnation, before.step) == (after.incarnation, after.step)):
        return ledger  # The totals of one commit can differ, because the status rounds them.
    counted = before.stalled_seconds if before is not None and before.incarnation == after.incarnation else 0.0
    stall = max(0.0, after.stalled_seconds - counted)
    if ledger.current is TimeBucket.PRODUCTIVE and ledger.since is not None:
        stall = min(stall, max(0.0, (now - ledger.since).total_seconds()))
        return replace(ledger, since=ledger.since + timedelta(seconds=stall)).add(TimeBucket.CHECKPOINT_STALL, stall)
    # A final save after a stop request falls into the open bucket and was never counted as productive.
    if ledger.current is not None and ledger.since is not None:
        stall = max(0.0, stall - (now - ledger.since).total_seconds())
    productive = ledger.seconds.get(TimeBucket.PRODUCTIVE, 0.0)
    if not (stall := min(stall, productive)):
        return ledger
    seconds = {**ledger.seconds, TimeBucket.PRODUCTIVE: round(productive - stall, 3)}
    return replace(ledger, seconds=seconds).add(TimeBucket.CHECKPOINT_STALL, stall)
