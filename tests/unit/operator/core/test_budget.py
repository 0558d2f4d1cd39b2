"""What counts against the budget, and what is forgiven."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Progress
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Job, Recovery
from support.snapshots import NOW, a_checkpoint, at_work, condition, crashed, failed, later, make_job, run_plan, running

BEFORE = Recovery(incarnation=1, cause="ValueError: bad", failure_class=FailureClass.CODE, failed_at=NOW, step=5)


def again(
    step: int = 5,
    message: str = "ValueError: bad",
    kind: FailureClass = FailureClass.CODE,
    traceback: str = "Traceback…",
    **status,
):
    """The group fails in incarnation 3, after an earlier failure."""
    status = {"charges": (NOW,) * 2, "last_recovery": BEFORE, "recoveries": 2, **status}
    broken = crashed(1, 3, failure=replace(failed(message, kind, rank=1), step=step, traceback=traceback))
    return run_plan(make_job(workers=2, status=running(3, **status)), at_work(0, 3), broken, now=later(100))


def test_failures_outside_the_window_no_longer_count() -> None:
    job = make_job(
        workers=2, status=running(3, charges=(NOW, later(95))), budget_window=timedelta(seconds=50), max_failures=2
    )
    answer = run_plan(job, at_work(0, 3), crashed(1, 3), now=later(100))
    assert answer.status.charges == (later(95), later(100)) and answer.status.state == "Restarting"


def test_a_newer_committed_checkpoint_forgives_what_was_before_it() -> None:
    assert again(checkpoint=a_checkpoint(40, 3), charged_step=20).status.charges == (later(100),)


def test_it_shows_as_soon_as_the_checkpoint_is_there() -> None:
    job = make_job(workers=2, status=running(3, charges=(NOW,), charged_step=20, checkpoint=a_checkpoint(40, 3)))
    assert run_plan(job, at_work(0, 3), at_work(1, 3)).status.charges == ()


def test_without_a_newer_checkpoint_nothing_is_forgiven() -> None:
    assert again(checkpoint=a_checkpoint(20, 2), charged_step=20).status.charges == (NOW, NOW, later(100))


def test_a_user_may_want_no_forgiveness() -> None:
    status = running(3, charges=(NOW,), charged_step=20, checkpoint=a_checkpoint(40, 3))
    job = make_job(workers=2, status=status, refill_on_progress=False)
    assert run_plan(job, at_work(0, 3), at_work(1, 3)).status.charges == (NOW,)


def test_an_hour_without_a_failure_forgives_too_whether_or_not_anybody_saves() -> None:
    job = make_job(workers=2, status=running(3, charges=(NOW,) * 2))
    pods = at_work(0, 3), at_work(1, 3)
    assert run_plan(job, *pods, now=later(3599)).status.charges == (NOW, NOW)
    assert run_plan(job, *pods, now=later(3600)).status.charges == ()
    assert run_plan(job, pods[0], crashed(1, 3), now=later(3600)).status.charges == (later(3600),)


def test_the_same_error_at_the_same_step_a_third_time_fails_the_job() -> None:
    failed_for_good = condition(again(without_progress=2), ConditionType.FAILED)
    assert failed_for_good.reason == "NoProgress"
    assert "3 times in a row without progress, again at step 5 with the same error" in failed_for_good.message


def trace(line: int) -> str:
    """Ends in that line of the program."""
    return f'Traceback (most recent call last):\n  File "t.py", line 1, in main\n  File "t.py", line {line}, in step\n'


REWORDED = {
    "another rank": ("the loss of rank 1 is nan", "the loss of rank 0 is inf", FailureClass.NON_FINITE),
    "who saw it": ("parameters are NaN after step 5", "parameters are NaN after step 5 on another rank", FailureClass.NON_FINITE),
    "an address": ("TypeError: <f at 0x7f12ab>", "TypeError: <f at 0x7f9900>", FailureClass.CODE),
    "numbers": ("ValueError: got 31 of 1.5e-05", "ValueError: got 7 of 0.25", FailureClass.CODE),
}  # fmt: skip


@pytest.mark.parametrize(("before", "now", "kind"), REWORDED.values(), ids=REWORDED.keys())
def test_the_same_error_in_the_words_of_another_rank_is_the_same(before: str, now: str, kind: FailureClass) -> None:
    last = replace(BEFORE, cause=before, failure_class=kind, exit_code=1, traceback=trace(9))
    answer = again(without_progress=2, last_recovery=last, message=now, kind=kind, traceback=trace(9))
    assert condition(answer, ConditionType.FAILED).reason == "NoProgress"


DIFFERENT = {
    "another line": ("ValueError: got 3", "ValueError: got 4", 10),
    "another layer": ("ValueError: no layer2", "ValueError: no layer3", 9),
    "another code": ("RuntimeError: CUDA error: 700", "RuntimeError: CUDA error: 2", 9),
    "other words": ("ValueError: 3 are too few", "ValueError: 3 are too many", 9),
}


@pytest.mark.parametrize(("before", "now", "line"), DIFFERENT.values(), ids=DIFFERENT.keys())
def test_two_errors_that_look_alike_stay_two(before: str, now: str, line: int) -> None:
    last = replace(BEFORE, cause=before, exit_code=1, traceback=trace(9))
    answer = again(without_progress=2, last_recovery=last, message=now, traceback=trace(line))
    assert answer.status.state == "Restarting"


OTHERWISE = {
    "another step": {"step": 6},
    "other words": {"message": "ValueError: bad as well"},
    "another class": {"kind": FailureClass.OOM},
    "a store that is away": {"kind": FailureClass.OUTAGE},
}


@pytest.mark.parametrize("what", OTHERWISE.values(), ids=OTHERWISE.keys())
def test_anything_else_is_tried_again_after_a_while(what: dict) -> None:
    last = replace(BEFORE, failure_class=what.get("kind", FailureClass.CODE))
    answer = again(without_progress=2, last_recovery=last, **what)
    assert answer.status.state == "Restarting" and answer.status.restart_after == later(110)


def life(job: Job, message: str, kind: FailureClass, lasts: float = 0.1, **more: object) -> tuple[str, float]:
    """One worker fails again and again, so many seconds after each start: why the job ends, and after how many seconds."""
    now: datetime = NOW
    uid, made = "uid-0", 1
    for _ in range(100):
        n = job.status.incarnation
        job = replace(job, status=run_plan(job, replace(at_work(0, n), uid=uid, incarnation=made), now=now).status)
        now += timedelta(seconds=lasts)
        broken = crashed(0, n, failure=replace(failed(message, kind), **more))
        answer = run_plan(job, replace(broken, uid=uid, incarnation=made), now=now)
        if answer.status.completion_time is not None:
            return condition(answer, ConditionType.FAILED).reason, (now - NOW).total_seconds()
        now = answer.status.restart_after or now
        if uid in answer.status.replacing:
            uid, made = f"uid-0-{n}", answer.status.incarnation
        job = replace(job, status=answer.status)
    return "", (now - NOW).total_seconds()


def test_a_bug_ends_the_job_within_seconds_and_an_outage_is_outlasted_for_minutes() -> None:
    saved = running(checkpoint=a_checkpoint(5))
    task, command = (make_job(workers=1, status=saved, reports_steps=tells) for tells in (True, False))
    for job, step in ((task, 7), (command, None)):
        why, seconds = life(job, "KeyError: 'lr'", FailureClass.CODE, step=step)
        assert why == "NoProgress" and seconds < 2
        why, seconds = life(job, "ConnectionRefusedError: [Errno 111]", FailureClass.OUTAGE, step=step)
        assert why == "BudgetExhausted" and seconds > 300


def test_an_error_that_has_come_from_one_pod_only_is_no_proof_against_the_program() -> None:
    here = replace(BEFORE, incarnation=2, pod="mnist-1")
    same = again(without_progress=2, last_recovery=here)
    assert same.status.state == "Restarting" and same.status.replacing == ("uid-1",)
    for elsewhere in (replace(here, pod="mnist-0"), replace(here, incarnation=0)):
        assert (
            condition(again(without_progress=2, last_recovery=elsewhere), ConditionType.FAILED).reason == "NoProgress"
        )


def test_the_only_pod_stays_while_no_checkpoint_holds_what_it_knows() -> None:
    here = replace(BEFORE, incarnation=2, pod="mnist-0")
    status = running(3, last_recovery=here, progress=Progress(step=5))
    assert run_plan(make_job(workers=1, status=status), crashed(0, 3)).status.replacing == ()
    assert run_plan(make_job(workers=1, status=replace(status, progress=None)), crashed(0, 3)).status.replacing == (
        "uid-0",
    )
    saved = replace(status, checkpoint=a_checkpoint(5))
    assert run_plan(make_job(workers=1, status=saved), crashed(0, 3)).status.replacing == ("uid-0",)


def test_an_outage_takes_no_pod() -> None:
    away = replace(BEFORE, incarnation=2, pod="mnist-1", failure_class=FailureClass.OUTAGE)
    assert again(without_progress=1, last_recovery=away, kind=FailureClass.OUTAGE).status.replacing == ()


def test_a_command_that_only_says_an_exit_code_has_proven_nothing() -> None:
    command = make_job(workers=1, status=running(), reports_steps=False)
    why, seconds = life(command, "exit code 3", FailureClass.CODE, traceback="")
    assert why == "BudgetExhausted" and seconds > 300


def test_a_command_that_crashes_once_in_a_while_starts_again_at_once_and_for_ever() -> None:
    command = make_job(workers=1, status=running(), reports_steps=False)
    assert life(command, "RuntimeError: again", FailureClass.CODE, lasts=7200.0) == ("", 100 * 7200.0)
