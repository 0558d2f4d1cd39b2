"""Decides when a changed status is written, and estimates the training speed and the remaining time.

The reconciler writes decisions immediately, but limits the rate of writes that only update observations.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from disttrain_operator.core.lifecycle import waiting
from disttrain_operator.core.model import GangStatus, Status, TimeBucket
from disttrain_operator.manifests.status import to_wire

PROGRESS_INTERVAL = timedelta(seconds=5)
"""The minimum interval between writes of progress. A step can take milliseconds, and each write costs an etcd fsync."""
RECOVERY_INTERVAL = timedelta(seconds=1)
"""The minimum interval between writes during a recovery, with which they compete for CPU and disk.

The start and the end of the recovery are written immediately.
"""
SPEED_WINDOW = timedelta(seconds=60)
"""The minimum time over which the speed is measured, once available. Checkpoints would distort a shorter one."""


def next_write_time(old: Status, new: Status, last_write: datetime | None, now: datetime) -> datetime | None:
    """Return when `new` should be written, which may be `now`, or None if it does not differ from `old` in JSON."""
    if old == new or to_wire(old) == to_wire(new):
        return None
    if last_write is None:
        return now
    if to_wire(_strip_volatile_fields(old)) == to_wire(_strip_volatile_fields(new)):
        return max(now, last_write + PROGRESS_INTERVAL)
    if _is_recovering(old) and _is_recovering(new) and has_same_intent(old, new):
        return max(now, last_write + RECOVERY_INTERVAL)
    return now


def has_same_intent(old: Status, new: Status) -> bool:
    """Return whether two statuses agree in the fields that must be stored before they are acted on."""
    return _get_intent(old) == _get_intent(new)


def _get_intent(status: Status) -> tuple[object, ...]:
    counters = status.incarnation, status.attempts, status.gang.releases
    gates = waiting.is_waiting(status), status.preflight, status.waiver, status.replacement
    return counters, status.members, status.replacing, status.completion_time, gates


def _is_recovering(status: Status) -> bool:
    """Return whether a failure is recorded and no new step has finished since, or the program reports no steps."""
    return status.last_recovery is not None and status.last_recovery.recover_seconds is None


def _strip_volatile_fields(status: Status) -> Status:
    """Clear the fields that change with every step, and the condition messages.

    Fields that an older CRD prunes are cleared too. Otherwise every reconcile would immediately write them again.
    """
    without_messages = tuple(replace(c, message="") for c in status.conditions)
    seconds = {**status.goodput.seconds, TimeBucket.STALLED: 0.0}  # A straggler adds to it in every step.
    stripped = replace(
        status, progress=None, checkpoint=None, inherited_step=None, lost_steps=None, resized_at_step=None
    )
    return replace(
        stripped,
        snapshot=None,
        image=None,
        training=None,
        is_uploaded=None,
        source=None,
        inherited_path=None,
        first_run=None,
        finished=(),
        gang=GangStatus(),
        goodput=replace(status.goodput, last_step_at=None, since=None, seconds=seconds),
        conditions=without_messages,
        warnings=tuple(replace(warning, message="") for warning in status.warnings),
        remote_copy=None,
    )


@dataclass(frozen=True, slots=True)
class StepSample:
    """A step and the time at which it was observed."""

    incarnation: int
    step: int
    at: datetime


@dataclass(frozen=True, slots=True)
class SpeedWindow:
    """The start of the speed measurement. `next_base` replaces `base` once it is `SPEED_WINDOW` old."""

    base: StepSample
    next_base: StepSample
    is_recovering: bool = False
    """Whether a new incarnation has yet to complete a step. The time until then says nothing about its speed."""


def update_speed_window(window: SpeedWindow | None, status: Status, now: datetime) -> SpeedWindow | None:
    """Add the current step to the window. A new incarnation or an earlier step restarts the measurement."""
    if status.progress is None:
        return None
    sample = StepSample(status.incarnation, status.progress.step, now)
    if window is None:
        return SpeedWindow(sample, sample)
    if window.base.incarnation != sample.incarnation:
        return SpeedWindow(sample, sample, is_recovering=True)
    if window.is_recovering or sample.step < window.next_base.step:
        return SpeedWindow(sample, sample, is_recovering=window.is_recovering and sample.step <= window.base.step)
    if now - window.next_base.at >= SPEED_WINDOW:
        return SpeedWindow(window.next_base, sample)
    return window


def eta_seconds(window: SpeedWindow | None, status: Status, now: datetime) -> int | None:
    """Return the estimated seconds until the last step, or None if the speed or the total is unknown."""
    progress = status.progress
    if window is None or progress is None or progress.total_steps is None:
        return None
    remaining = progress.total_steps - progress.step
    speed = steps_per_second(window, status, now)
    if remaining <= 0:
        return 0
    return round(remaining / speed) if speed else None


def steps_per_second(window: SpeedWindow | None, status: Status, now: datetime) -> float:
    """Return the recent training speed, or 0 if it is unknown."""
    if window is None or status.progress is None:
        return 0.0
    stripped = status.progress.step - window.base.step
    elapsed = (now - window.base.at).total_seconds()
    return stripped / elapsed if stripped > 0 and elapsed > 0 else 0.0
