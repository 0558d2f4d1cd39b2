"""Tests the timing of status writes and the estimate of the remaining time."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, Progress
from disttrain_operator.core.conditions import ConditionType, set_condition
from disttrain_operator.core.model import Recovery, Status, WorkerCounts
from disttrain_operator.manifests.pacing import (
    SpeedWindow,
    eta_seconds,
    has_same_intent,
    next_write_time,
    update_speed_window,
)
from support.snapshots import NOW, later

AT_STEP_10 = Status(incarnation=1, progress=Progress(step=10, total_steps=100))
AT_STEP_11 = replace(AT_STEP_10, progress=Progress(step=11, total_steps=100))


def with_message(message: str, reason: str = "WaitingForWorkers", now: datetime = NOW) -> Status:
    found = set_condition((), ConditionType.WORKERS_READY, False, reason, message, generation=1, now=now)
    return replace(AT_STEP_10, conditions=found)


def test_unchanged_status_is_not_written() -> None:
    assert next_write_time(AT_STEP_10, AT_STEP_10, None, NOW) is None


def test_change_below_json_precision_is_not_written() -> None:
    finer = replace(AT_STEP_10, progress=replace(AT_STEP_10.progress, loss=0.12345678))
    coarser = replace(AT_STEP_10, progress=replace(AT_STEP_10.progress, loss=0.12345681))
    assert next_write_time(finer, coarser, None, NOW) is None


def test_progress_is_written_every_five_seconds() -> None:
    assert next_write_time(AT_STEP_10, AT_STEP_11, NOW, later(1)) == later(5)
    assert next_write_time(AT_STEP_10, AT_STEP_11, NOW, later(5)) == later(5)
    assert next_write_time(AT_STEP_10, AT_STEP_11, NOW, later(60)) == later(60)


def test_first_write_is_immediate() -> None:
    assert next_write_time(AT_STEP_10, AT_STEP_11, None, NOW) == NOW


@pytest.mark.parametrize(
    "new",
    [
        replace(AT_STEP_11, incarnation=2),
        replace(AT_STEP_11, replacing=("uid",)),
        replace(AT_STEP_11, workers=WorkerCounts(ready=1)),
        with_message("pods wait"),
    ],
    ids=["incarnation", "replacing", "counts", "a condition"],
)
def test_other_changes_are_written_immediately(new: Status) -> None:
    assert next_write_time(AT_STEP_10, new, NOW, later(1)) == later(1)


def test_condition_message_is_deferred_but_reason_is_not() -> None:
    assert next_write_time(with_message("1 of 3"), with_message("2 of 3"), NOW, later(1)) == later(5)
    assert next_write_time(with_message("1 of 3"), with_message("1 of 3", "ImagePullBackOff"), NOW, later(1)) == later(
        1
    )


def test_checkpoint_is_deferred_like_progress() -> None:
    saved = replace(AT_STEP_10, checkpoint=Checkpoint(step=10, digest="d", path="p", incarnation=1, time=""))
    assert next_write_time(AT_STEP_10, saved, NOW, later(1)) == later(5)


FAILED = Recovery(incarnation=1, cause="SIGKILL", failure_class=FailureClass.SIGNAL, failed_at=NOW)
RECOVERING = replace(with_message("0 of 3"), incarnation=2, last_recovery=FAILED)


def test_observations_during_recovery_are_deferred_a_second() -> None:
    seen = replace(with_message("3 of 3", "Ready"), incarnation=2, last_recovery=replace(FAILED, source="memory"))
    assert next_write_time(RECOVERING, seen, NOW, later(0.1)) == later(1)
    assert next_write_time(RECOVERING, seen, NOW, later(3)) == later(3)


@pytest.mark.parametrize(
    "new",
    [
        replace(RECOVERING, last_recovery=replace(FAILED, recover_seconds=0.2)),
        replace(RECOVERING, incarnation=3),
        replace(RECOVERING, members=(0, 3, 2)),
        replace(RECOVERING, completion_time=NOW),
    ],
    ids=["it trains again", "another failure", "a standby", "the end"],
)
def test_decisions_and_end_of_recovery_are_written_immediately(new: Status) -> None:
    assert next_write_time(RECOVERING, new, NOW, later(0.1)) == later(0.1)


def test_has_same_intent() -> None:
    assert has_same_intent(AT_STEP_10, AT_STEP_11) and has_same_intent(with_message("1 of 3"), with_message("2 of 3"))
    assert not has_same_intent(AT_STEP_10, replace(AT_STEP_10, replacing=("uid",)))


def steps(
    *seen: tuple[float, int], total: int = 100, incarnation: int = 1
) -> tuple[SpeedWindow | None, Status, datetime]:
    window, status, now = None, Status(), NOW
    for seconds, step in seen:
        status = Status(incarnation=incarnation, progress=Progress(step=step, total_steps=total))
        now = later(seconds)
        window = update_speed_window(window, status, now)
    return window, status, now


def test_eta_uses_current_speed() -> None:
    assert eta_seconds(*steps((0, 10), (10, 20))) == 80


def test_eta_is_unknown_after_one_sample() -> None:
    assert eta_seconds(*steps((0, 10))) is None


def test_speed_window_slides() -> None:
    slow_then_fast = steps((0, 0), (60, 6), (120, 66), (150, 81))
    assert eta_seconds(*slow_then_fast) == round(19 * 90 / 75)


def test_new_incarnation_resets_speed() -> None:
    window, _, _ = steps((0, 10), (10, 20))
    status = Status(incarnation=2, progress=Progress(step=15, total_steps=100))
    assert eta_seconds(update_speed_window(window, status, later(20)), status, later(20)) is None


def test_eta_excludes_recovery_time() -> None:
    window, status, _ = steps((0, 10), (10, 20))
    assert status.progress is not None
    progress = status.progress
    for seconds, step in ((11, 20), (25, 20), (30, 21), (40, 31)):
        status = replace(
            status, incarnation=status.incarnation + (seconds == 11), progress=replace(progress, step=step)
        )
        window = update_speed_window(window, status, later(seconds))
    assert eta_seconds(window, status, later(40)) == 69


def test_eta_is_zero_at_last_step() -> None:
    assert eta_seconds(*steps((0, 10), (10, 100))) == 0


def test_eta_is_unknown_without_total_steps() -> None:
    window, status, now = steps((0, 10), (10, 20))
    endless = replace(status, progress=Progress(step=20))
    assert eta_seconds(window, endless, now + timedelta(seconds=1)) is None
