"""Goodput accounting: attributes every second of a job's life to one `TimeBucket`.

Goodput is the fraction of the time that is spent on new training steps. `plan` updates the ledger in the status. One
bucket is open at a time and its duration is added only when it closes, so steady training causes no status writes.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.messages import Checkpoint
from disttrain_operator.core import program
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.model import MAX_TIMELINE_ENTRIES, GoodputLedger, Recovery, Spec, Status, TimeBucket

_UNSCHEDULED_REASONS = frozenset({"Unschedulable", "SchedulingGated", "WaitingForScheduler"})


def select_bucket(spec: Spec, status: Status) -> TimeBucket | None:
    """Return the bucket that should be open for a status, or None if the job has finished.

    A program that reports no steps counts as productive whenever it is running.
    """
    conditions = status.conditions
    if is_true(conditions, ConditionType.SUCCEEDED) or is_true(conditions, ConditionType.FAILED):
        return None
    suspended = find(conditions, ConditionType.SUSPENDED)
    if suspended is not None and suspended.reason in ("Suspended", "Suspending"):
        return TimeBucket.SUSPENDED
    running = is_true(conditions, ConditionType.RUNNING)
    if _is_queued(status):
        return TimeBucket.QUEUED
    if running and is_true(conditions, ConditionType.STUCK):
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
        return False  # The low step is that of the command's next training.
    return status.incarnation == last.incarnation + 1 and status.progress.step <= (last.step or 0)


def record_startup(ledger: GoodputLedger, *, is_restart: bool) -> GoodputLedger:
    """Correct the open bucket when a command turns out to report steps: it was not training until now."""
    if ledger.current is not TimeBucket.PRODUCTIVE:
        return ledger
    bucket = TimeBucket.RECOVERING if is_restart else TimeBucket.STARTING
    ledger = replace(ledger, current=bucket)
    return _extend_timeline(ledger, bucket, ledger.timeline[-1][1]) if ledger.timeline else ledger


def record_stall(ledger: GoodputLedger, duration: timedelta, now: datetime) -> GoodputLedger:
    """Open `STALLED` from the last step on, which was `duration` ago."""
    since = now - min(duration, now - ledger.since) if ledger.since is not None else now
    return switch_bucket(ledger, TimeBucket.STALLED, since)


def switch_bucket(ledger: GoodputLedger, bucket: TimeBucket | None, now: datetime) -> GoodputLedger:
    """Close the open bucket and open `bucket`, unless it is already open. None opens no bucket."""
    if bucket is ledger.current:
        return ledger
    if ledger.current is not None and ledger.since is not None:
        ledger = ledger.add(ledger.current, (now - ledger.since).total_seconds())
    if bucket is None:
        return replace(ledger, current=None, since=None)
    return _extend_timeline(replace(ledger, current=bucket, since=now), bucket, now)


def _extend_timeline(ledger: GoodputLedger, bucket: TimeBucket, start: datetime) -> GoodputLedger:
    """Let `bucket` cover the timeline from `start` on. It changes only with the open bucket, so it adds no write."""
    timeline = tuple(entry for entry in ledger.timeline if entry[1] < start)
    if not timeline or timeline[-1][0] is not bucket:
        timeline += ((bucket, start),)
    return replace(ledger, timeline=timeline[-MAX_TIMELINE_ENTRIES:])


def record_detection(ledger: GoodputLedger, delay: timedelta, now: datetime) -> GoodputLedger:
    """Attribute the `delay` between a failure and its detection to `DETECTING`, and open `RECOVERING`."""
    if ledger.current is None or ledger.since is None or not delay:
        return ledger
    ledger = switch_bucket(ledger, TimeBucket.DETECTING, now - min(delay, now - ledger.since))
    return switch_bucket(ledger, TimeBucket.RECOVERING, now)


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
