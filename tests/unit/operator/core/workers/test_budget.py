"""Tests the failure budget and the detection of repeated errors."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Progress, SnapshotReport
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Job, Recovery
from disttrain_operator.core.workers import budget
from support.snapshots import (
    NOW,
    CommandJob,
    active,
    condition,
    crashed,
    failed,
    later,
    make_checkpoint,
    make_job,
    run_plan,
    running,
)

BEFORE = Recovery(incarnation=1, cause="ValueError: bad", failure_class=FailureClass.CODE, failed_at=NOW, step=5)
RECOVERED = replace(BEFORE, incarnation=2, step=30, restored_step=25, source="memory", recover_seconds=5.0)


def fail_again(**status):
    """Plan for a failure in incarnation 3 that follows an earlier failure."""
    status = {"charges": (NOW,) * 2, "last_recovery": BEFORE, "recoveries": 2, **status}
    broken = crashed(1, 3, failure=replace(failed(rank=1), step=5))
    return run_plan(make_job(workers=2, status=running(3, **status)), active(0, 3), broken, now=later(100))


def refills(snapshot_step: int, seconds: int = 60, **changes) -> bool:
    """Return whether a snapshot clears the charge of a recovery from memory."""
    snapshot = SnapshotReport(step=snapshot_step, pause_seconds=0.01, bytes=1)
    saved = {"snapshot": snapshot, "checkpoint": make_checkpoint(20, 1), "charged_step": 20}
    status = running(3, charges=(NOW,), last_recovery=RECOVERED, progress=Progress(step=snapshot_step), **saved)
    return not budget.refill(make_job(workers=2).spec, replace(status, **changes), later(seconds))


def test_charges_expire_after_window() -> None:
    job = make_job(
        workers=2, status=running(3, charges=(NOW, later(95))), budget_window=timedelta(seconds=50), max_failures=2
    )
    decision = run_plan(job, active(0, 3), crashed(1, 3), now=later(100))
    assert decision.status.charges == (later(95), later(100)) and decision.status.state == "Restarting"


def test_newer_checkpoint_clears_charges_on_failure() -> None:
    assert fail_again(checkpoint=make_checkpoint(40, 3), charged_step=20).status.charges == (later(100),)


def test_newer_checkpoint_clears_charges_immediately() -> None:
    job = make_job(workers=2, status=running(3, charges=(NOW,), charged_step=20, checkpoint=make_checkpoint(40, 3)))
    assert run_plan(job, active(0, 3), active(1, 3)).status.charges == ()


def test_charges_remain_without_newer_checkpoint() -> None:
    assert fail_again(checkpoint=make_checkpoint(20, 2), charged_step=20).status.charges == (NOW, NOW, later(100))


@pytest.mark.parametrize(
    ("source", "snapshot_step", "seconds", "is_refilled"),
    [("memory", 31, 60, True), ("memory", 30, 600, False), ("memory", 31, 59, False), ("volume", 31, 600, False)],
)
def test_newer_snapshot_clears_charges(source: str, snapshot_step: int, seconds: int, is_refilled: bool) -> None:
    recovery = replace(RECOVERED, source=source)
    for change in ({"checkpoint": None}, {"earlier_recoveries": (replace(BEFORE, step=90),)}):
        assert not refills(snapshot_step, seconds, last_recovery=recovery, **change)
    assert refills(snapshot_step, seconds, last_recovery=recovery) == is_refilled


def test_snapshot_of_an_earlier_call_clears_no_charges() -> None:
    assert not refills(1000, progress=Progress(step=31))
    assert not refills(1000, last_recovery=replace(RECOVERED, recover_seconds=None))


def test_failure_in_an_earlier_call_does_not_prevent_a_refill() -> None:
    assert refills(31, checkpoint=make_checkpoint(20, 2), earlier_recoveries=(replace(BEFORE, step=900),))


def test_refill_can_be_disabled() -> None:
    status = running(3, charges=(NOW,), charged_step=20, checkpoint=make_checkpoint(40, 3))
    job = make_job(workers=2, status=status, refill_on_progress=False)
    assert run_plan(job, active(0, 3), active(1, 3)).status.charges == (NOW,)


def test_hour_without_failure_clears_charges() -> None:
    job = make_job(workers=2, status=running(3, charges=(NOW,) * 2))
    pods = active(0, 3), active(1, 3)
    assert run_plan(job, *pods, now=later(3599)).status.charges == (NOW, NOW)
    assert run_plan(job, *pods, now=later(3600)).status.charges == ()
    assert run_plan(job, pods[0], crashed(1, 3), now=later(3600)).status.charges == (later(3600),)


def fail_in_turn(*errors: Failure, indices: tuple[int, ...] = (0, 1, 1)) -> Plan:
    """Fail once with each error, on the workers of these indices, each of which has a node of its own."""
    job = CommandJob(runs_task=True)
    for n, (error, index) in enumerate(zip(errors, indices, strict=True), 1):
        broken = crashed(index, n, replace(error, rank=index, seconds_ago=1.0), node=f"node-{index}")
        decision = job.plan(10 * n, active(1 - index, n, node=f"node-{1 - index}"), broken)
    assert "NodeAvoided" not in [event.reason for event in job.events]
    return decision


ERROR = replace(failed(), step=5)


@pytest.mark.parametrize("indices", [(0, 0, 1), (0, 1, 1), (0, 1, 0)])
def test_third_identical_error_fails_job(indices: tuple[int, ...]) -> None:
    decision = fail_in_turn(ERROR, ERROR, ERROR, indices=indices)
    result = condition(decision, ConditionType.FAILED)
    assert (result.reason, decision.status.attempts, decision.status.node_failures) == ("ProgramError", 3, ())
    assert "3 failures in a row without progress, the last two with the same error at step 5" in result.message


def test_two_oom_kills_are_not_reported_as_three() -> None:
    kills = (replace(failed(text, FailureClass.OOM), step=step) for text, step in (("killed", 4), ("no memory", 5)))
    assert condition(fail_in_turn(ERROR, *kills, indices=(1, 0, 1)), ConditionType.FAILED).message == (
        "3 failures in a row without progress, the last two for lack of memory, so the job is not restarted; "
        "last: rank 1 on mnist-1: no memory"
    )


def trace(line: int) -> str:
    """Return a traceback that ends in the given line."""
    return f'Traceback (most recent call last):\n  File "t.py", line 1, in main\n  File "t.py", line {line}, in step\n'


REWORDED = {
    "a path": ("ValueError: '/data/a.tar' is empty", "ValueError: '/data/b.tar' is empty", FailureClass.CODE),
    "an address": ("TypeError: <f at 0x7f12ab>", "TypeError: <f at 0x7f9900>", FailureClass.CODE),
    "numbers": ("ValueError: got 31 of 1.5e-05", "ValueError: got 7 of 0.25", FailureClass.CODE),
}


@pytest.mark.parametrize(("before", "now", "kind"), REWORDED.values(), ids=REWORDED.keys())
def test_same_error_from_another_rank_matches(before: str, now: str, kind: FailureClass) -> None:
    decision = fail_in_turn(*(replace(failed(text, kind), traceback=trace(9)) for text in (before, before, now)))
    assert condition(decision, ConditionType.FAILED).reason == "ProgramError"


DIFFERENT = {
    "another line": ("ValueError: got 3", "ValueError: got 4", 10),
    "another layer": ("ValueError: no layer2", "ValueError: no layer3", 9),
    "another code": ("RuntimeError: CUDA error: 700", "RuntimeError: CUDA error: 2", 9),
    "another message": ("ValueError: 3 are too few", "ValueError: 3 are too many", 9),
}


@pytest.mark.parametrize(("before", "now", "line"), DIFFERENT.values(), ids=DIFFERENT.keys())
def test_similar_errors_do_not_match(before: str, now: str, line: int) -> None:
    last = replace(failed(before), traceback=trace(9))
    decision = fail_in_turn(last, last, replace(failed(now), traceback=trace(line)))
    assert decision.status.state == "Restarting"


OTHER_FAILURES = {
    "another step": (ERROR, ERROR, replace(ERROR, step=6)),
    "a crash": (replace(ERROR, failure_class=FailureClass.SIGNAL),) * 3,
    "an outage": (replace(ERROR, failure_class=FailureClass.OUTAGE),) * 3,
}


@pytest.mark.parametrize("errors", OTHER_FAILURES.values(), ids=OTHER_FAILURES.keys())
def test_different_failure_is_retried_with_backoff(errors: tuple[Failure, ...]) -> None:
    decision = fail_in_turn(*errors)
    assert decision.status.state == "Restarting" and decision.status.restart_after == later(40)


def fail_repeatedly(
    job: Job, message: str, kind: FailureClass, lasts: float = 0.1, **more: object
) -> tuple[str, float]:
    """Fail one worker `lasts` seconds after each start. Return why the job ends and after how many seconds."""
    now: datetime = NOW
    uid, created_in = "uid-0", 1
    for _ in range(100):
        n = job.status.incarnation
        job = replace(job, status=run_plan(job, replace(active(0, n), uid=uid, incarnation=created_in), now=now).status)
        now += timedelta(seconds=lasts)
        broken = crashed(0, n, failure=replace(failed(message, kind), **more))
        decision = run_plan(job, replace(broken, uid=uid, incarnation=created_in), now=now)
        if decision.status.completion_time is not None:
            return condition(decision, ConditionType.FAILED).reason, (now - NOW).total_seconds()
        now = decision.status.restart_after or now
        if decision.status.replacement is not None:
            uid, created_in = f"uid-0-{n}", decision.status.incarnation
        job = replace(job, status=decision.status)
    return "", (now - NOW).total_seconds()


def test_bug_fails_fast_and_outage_is_retried_for_minutes() -> None:
    saved = running(checkpoint=make_checkpoint(5))
    task, command = (make_job(workers=1, status=saved, runs_task=reports) for reports in (True, False))
    for job, step in ((task, 7), (command, None)):
        reason, seconds = fail_repeatedly(job, "KeyError: 'lr'", FailureClass.CODE, step=step)
        assert reason == "ProgramError" and seconds < 2
        reason, seconds = fail_repeatedly(job, "ConnectionRefusedError: [Errno 111]", FailureClass.OUTAGE, step=step)
        assert reason == "BudgetExhausted" and seconds > 300


def test_inconclusive_cause_is_not_a_repeated_error() -> None:
    command = make_job(workers=1, status=running(), runs_task=False)
    reason, seconds = fail_repeatedly(command, "exit code 3", FailureClass.CODE, traceback="", is_inconclusive=True)
    assert reason == "BudgetExhausted" and seconds > 300


def test_rarely_crashing_command_restarts_without_limit() -> None:
    command = make_job(workers=1, status=running(), runs_task=False)
    assert fail_repeatedly(command, "RuntimeError: again", FailureClass.CODE, lasts=7200.0) == ("", 100 * 7200.0)
