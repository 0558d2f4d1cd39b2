"""Tests the planner on a status that was written by an operator with a skewed clock."""

from __future__ import annotations

from datetime import timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_operator.core import timing
from disttrain_operator.core.actions import DeletePod
from disttrain_operator.core.model import GoodputLedger, Recovery, StandbyFailures, Status, TimeBucket
from support.snapshots import (
    NOW,
    active,
    created_indices,
    done,
    get_assignments,
    idle,
    later,
    make_checkpoint,
    make_job,
    run_plan,
    running,
    starting,
)

HOUR = 3600.0


def backing_off(restart_after: float) -> Status:
    return starting(3, restart_after=later(restart_after))


def test_backoff_survives_small_skew() -> None:
    pods = [idle(n, 3) for n in range(3)]
    assert get_assignments(run_plan(make_job(status=backing_off(61.0)), *pods))["uid-0"].membership is None
    assert run_plan(make_job(status=backing_off(61.0)), *pods).requeue_at == later(61)


def test_backoff_an_hour_ahead_is_ignored() -> None:
    decision = run_plan(make_job(status=backing_off(HOUR)), *(idle(n, 3) for n in range(3)))
    assert get_assignments(decision)["uid-0"].membership is not None


def test_standby_backoff_an_hour_ahead_is_ignored() -> None:
    failures = StandbyFailures(failures=3, failed_at=later(HOUR), cause="it died")
    status = running(standby_failures=failures)
    decision = run_plan(make_job(status=status, standby=1), *(active(n) for n in range(3)))
    assert created_indices(decision) == [3]


def test_wait_that_starts_in_the_future_ends_now() -> None:
    wait = timedelta(seconds=10)
    assert timing.wait_end(later(HOUR), wait, NOW) == NOW
    assert timing.wait_end(later(-4), wait, NOW) == later(6)


def test_future_completion_cleans_up_now_but_keeps_ttl() -> None:
    ended = run_plan(make_job(status=running()), *(done(n) for n in range(3)), now=later(HOUR)).status
    decision = run_plan(make_job(status=ended, ttl=timedelta(minutes=1)), active(0), done(1), done(2))
    assert [a.name for a in decision.actions if isinstance(a, DeletePod)] == ["mnist-0"]
    assert decision.requeue_at is not None and decision.requeue_at >= later(HOUR)


@pytest.mark.parametrize("limit", ["active_deadline", "startup_deadline"])
def test_future_start_does_not_trigger_deadline(limit: str) -> None:
    started = run_plan(make_job(), now=later(HOUR)).status
    assert run_plan(make_job(status=started, **{limit: timedelta(minutes=1)}), idle(0)).status.completion_time is None


def test_durations_are_never_negative() -> None:
    last = Recovery(incarnation=1, cause="x", failure_class=FailureClass.SIGNAL, failed_at=later(HOUR), step=4)
    ledger = GoodputLedger(TimeBucket.PRODUCTIVE, later(HOUR))
    status = running(2, last_recovery=last, goodput=ledger, checkpoint=make_checkpoint(4))
    back = [active(n, 2, step=9) for n in range(3)]
    decision = run_plan(make_job(status=status), *back).status
    assert decision.last_recovery is not None and decision.last_recovery.recover_seconds == 0.0
    assert all(seconds >= 0.0 for seconds in decision.goodput.seconds.values())
