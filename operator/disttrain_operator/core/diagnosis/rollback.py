"""Decides how far a job may go back without being asked, and describes that to the ranks as a `Rollback`.

`source.choose_source` has already decided that the restored state is given up. The limit is ten minutes of training or
a tenth of the planned training, whichever is longer. Beyond it, only the user can weigh the lost time against an
incomplete state.
"""

from __future__ import annotations

import math
from dataclasses import replace

from disttrain_contract.rollback import EVERY_STEP, MAX_CAUSE, IncompleteState, Rollback
from disttrain_operator.core.model import Source, Status

MIN_LIMIT_SECONDS = 600.0
LIMIT_FRACTION = 0.1
MAX_ROLLBACKS = 32
"""The API's limit on `status.recovery.rollbacks`, which has at most one entry for each training call."""
_MAX_STARTS_PER_CALL = 3
"""How many incarnations a recovery may need to give up the state of a further call."""


def compute_limit(planned_seconds: float) -> float:
    """Return the seconds of training that a job may repeat, given the duration of all of its planned steps."""
    return max(MIN_LIMIT_SECONDS, LIMIT_FRACTION * planned_seconds)


def find_earlier_source(status: Status, state: IncompleteState) -> Source | None:
    """Return where this recovery has already sent the call of a state, if the ranks have found the state there."""
    known = _find_failed(status, state)
    if known is None:
        return None
    if known.first_step == EVERY_STEP and known.incarnation == status.incarnation - 1:
        return Source.OWN_RESUME
    return Source.EARLIER


def has_room(status: Status, state: IncompleteState) -> bool:
    """Return whether the status can hold a further rollback of this recovery."""
    return len(_list_other_calls(status, state)) < MAX_ROLLBACKS


def record_rollback(status: Status, state: IncompleteState, source: Source) -> Status:
    """Return the status of the failed incarnation with the rollback of a call to `EARLIER` or to `OWN_RESUME`."""
    others = [each for each in status.rollbacks if each.call != state.call]
    first_step = max(state.first_step, EVERY_STEP)
    if source is Source.OWN_RESUME:
        first_step = EVERY_STEP
    rollback = Rollback(
        call=state.call,
        step=state.step,
        first_step=first_step,
        cause=state.cause[:MAX_CAUSE],
        is_unnamed=state.is_unnamed,
        incarnation=status.incarnation,
        recovery=status.recoveries,
    )
    if (known := _find_failed(status, state)) is not None:  # The limit still counts from the newest state.
        rollback = replace(rollback, step=known.step, earliest_step=known.earliest_step, seconds=known.seconds)
    else:
        rollback = _apply_limit(status, state, rollback)
    # An earlier call has trained again since its rollback, and its new result lacks the same state.
    current = _list_other_calls(status, state)
    renewed = [replace(each, incarnation=status.incarnation) if each in current else each for each in others]
    status = replace(status, rollbacks=(*renewed, rollback)[-MAX_ROLLBACKS:])
    if status.repetition is not None and not status.repetition.is_noise:
        status = replace(status, repetition=None)
    return status


def _apply_limit(status: Status, state: IncompleteState, rollback: Rollback) -> Rollback:
    step_seconds = state.step_seconds
    if not step_seconds and status.progress is not None and status.progress.steps_per_second:
        step_seconds = 1 / status.progress.steps_per_second
    if not 0 < step_seconds < math.inf:  # Nothing shows that going back is cheap.
        return replace(rollback, earliest_step=state.step)
    spent = sum(each.seconds for each in _list_other_calls(status, state))
    seconds = max(0.0, compute_limit(max(state.step, state.total_steps) * step_seconds) - spent)
    steps = math.floor(min(state.step, seconds / step_seconds))
    return replace(rollback, earliest_step=state.step - steps, seconds=round(steps * step_seconds, 1))


def _list_other_calls(status: Status, state: IncompleteState) -> list[Rollback]:
    """Return the rollbacks of other calls in this recovery. A suspension or a resize does not count as a new one."""
    recent = (each for each in status.rollbacks if status.incarnation - each.incarnation <= _MAX_STARTS_PER_CALL)
    return [each for each in recent if each.recovery == status.recoveries and each.call != state.call]


def _find_failed(status: Status, state: IncompleteState) -> Rollback | None:
    """Return the rollback that has led to this state, unless training has made the state since."""
    known = next((each for each in status.rollbacks if each.call == state.call), None)
    if known is None or known.recovery != status.recoveries or state.step > known.step:
        return None
    is_next_start = known.incarnation == status.incarnation - 1
    return known if is_next_start or state.first_step < known.first_step else None
