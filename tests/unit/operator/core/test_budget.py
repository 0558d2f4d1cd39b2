"""Tests the failure budget and the detection of repeated errors."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Progress
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Job, Recovery
from support.snapshots import (
    NOW,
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


def fail_again(
    step: int = 5,
    message: str = "ValueError: bad",
    kind: FailureClass = FailureClass.CODE,
    traceback: str = "Traceback…",
    **status,
):
    """Plan for a failure in incarnation 3 that follows an earlier failure."""
    status = {"charges": (NOW,) * 2, "last_recovery": BEFORE, "recoveries": 2, **status}
    broken = crashed(1, 3, failure=replace(failed(message, kind, rank=1), step=step, traceback=traceback))
    return run_plan(make_job(workers=2, status=running(3, **status)), active(0, 3), broken, now=later(100))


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


def test_third_identical_error_fails_job() -> None:
    result = condition(fail_again(without_progress=2), ConditionType.FAILED)
    assert result.reason == "NoProgress"
    assert "3 failures in a row without progress, the last two with the same error at step 5" in result.message


def test_two_oom_kills_are_not_reported_as_three() -> None:
    last = replace(BEFORE, cause="killed", failure_class=FailureClass.OOM, step=4)
    decision = fail_again(
        without_progress=2, earlier_recoveries=(BEFORE,), last_recovery=last, message="no memory", kind=FailureClass.OOM
    )
    assert condition(decision, ConditionType.FAILED).message == (
        "3 failures in a row without progress, the last two for lack of memory, so the job is not restarted; "
        "last: rank 1 on mnist-1: no memory"
    )


def trace(line: int) -> str:
    """Return a traceback that ends in the given line."""
    return f'Traceback (most recent call last):\n  File "t.py", line 1, in main\n  File "t.py", line {line}, in step\n'


REWORDED = {
    "another rank": ("the loss of rank 1 is nan", "the loss of rank 0 is inf", FailureClass.NON_FINITE),
    "another observer": (
        "parameters are NaN after step 5",
        "parameters are NaN after step 5 on another rank",
        FailureClass.NON_FINITE,
    ),
    "an address": ("TypeError: <f at 0x7f12ab>", "TypeError: <f at 0x7f9900>", FailureClass.CODE),
    "numbers": ("ValueError: got 31 of 1.5e-05", "ValueError: got 7 of 0.25", FailureClass.CODE),
}


@pytest.mark.parametrize(("before", "now", "kind"), REWORDED.values(), ids=REWORDED.keys())
def test_same_error_from_another_rank_matches(before: str, now: str, kind: FailureClass) -> None:
    last = replace(BEFORE, cause=before, failure_class=kind, exit_code=1, traceback=trace(9))
    decision = fail_again(without_progress=2, last_recovery=last, message=now, kind=kind, traceback=trace(9))
    assert condition(decision, ConditionType.FAILED).reason == "NoProgress"


DIFFERENT = {
    "another line": ("ValueError: got 3", "ValueError: got 4", 10),
    "another layer": ("ValueError: no layer2", "ValueError: no layer3", 9),
    "another code": ("RuntimeError: CUDA error: 700", "RuntimeError: CUDA error: 2", 9),
    "another message": ("ValueError: 3 are too few", "ValueError: 3 are too many", 9),
}


@pytest.mark.parametrize(("before", "now", "line"), DIFFERENT.values(), ids=DIFFERENT.keys())
def test_similar_errors_do_not_match(before: str, now: str, line: int) -> None:
    last = replace(BEFORE, cause=before, exit_code=1, traceback=trace(9))
    decision = fail_again(without_progress=2, last_recovery=last, message=now, traceback=trace(line))
    assert decision.status.state == "Restarting"


OTHER_FAILURES = {
    "another step": {"step": 6},
    "another message": {"message": "ValueError: bad as well"},
    "another class": {"kind": FailureClass.SIGNAL},
    "an outage": {"kind": FailureClass.OUTAGE},
}


@pytest.mark.parametrize("changes", OTHER_FAILURES.values(), ids=OTHER_FAILURES.keys())
def test_different_failure_is_retried_with_backoff(changes: dict) -> None:
    last = replace(BEFORE, failure_class=changes.get("kind", FailureClass.CODE))
    decision = fail_again(without_progress=2, last_recovery=last, **changes)
    assert decision.status.state == "Restarting" and decision.status.restart_after == later(110)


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
        if uid in decision.status.replacing:
            uid, created_in = f"uid-0-{n}", decision.status.incarnation
        job = replace(job, status=decision.status)
    return "", (now - NOW).total_seconds()


def test_bug_fails_fast_and_outage_is_retried_for_minutes() -> None:
    saved = running(checkpoint=make_checkpoint(5))
    task, command = (make_job(workers=1, status=saved, runs_task=reports) for reports in (True, False))
    for job, step in ((task, 7), (command, None)):
        reason, seconds = fail_repeatedly(job, "KeyError: 'lr'", FailureClass.CODE, step=step)
        assert reason == "NoProgress" and seconds < 2
        reason, seconds = fail_repeatedly(job, "ConnectionRefusedError: [Errno 111]", FailureClass.OUTAGE, step=step)
        assert reason == "BudgetExhausted" and seconds > 300


def test_error_from_one_pod_replaces_pod_before_failing_job() -> None:
    same_pod = replace(BEFORE, incarnation=2, pod="mnist-1")
    same = fail_again(without_progress=2, last_recovery=same_pod)
    assert same.status.state == "Restarting" and same.status.replacing == ("uid-1",)
    for elsewhere in (replace(same_pod, pod="mnist-0"), replace(same_pod, incarnation=0)):
        assert (
            condition(fail_again(without_progress=2, last_recovery=elsewhere), ConditionType.FAILED).reason
            == "NoProgress"
        )


def test_pod_with_only_copy_of_state_is_not_replaced() -> None:
    same_pod = replace(BEFORE, incarnation=2, pod="mnist-0")
    status = running(3, last_recovery=same_pod, progress=Progress(step=5))
    assert run_plan(make_job(workers=1, status=status), crashed(0, 3)).status.replacing == ()
    assert run_plan(make_job(workers=1, status=replace(status, progress=None)), crashed(0, 3)).status.replacing == (
        "uid-0",
    )
    saved = replace(status, checkpoint=make_checkpoint(5))
    assert run_plan(make_job(workers=1, status=saved), crashed(0, 3)).status.replacing == ("uid-0",)


def test_outage_does_not_replace_pod() -> None:
    outage = replace(BEFORE, incarnation=2, pod="mnist-1", failure_class=FailureClass.OUTAGE)
    assert fail_again(without_progress=1, last_recovery=outage, kind=FailureClass.OUTAGE).status.replacing == ()


@pytest.mark.parametrize(("message", "flag"), [("cannot start 'python'", True), ("exit code 3", False)])
def test_inconclusive_cause_is_not_a_repeated_error(message: str, flag: bool) -> None:
    command = make_job(workers=1, status=running(), runs_task=False)
    reason, seconds = fail_repeatedly(command, message, FailureClass.CODE, traceback="", is_inconclusive=flag)
    assert reason == "BudgetExhausted" and seconds > 300


def test_rarely_crashing_command_restarts_without_limit() -> None:
    command = make_job(workers=1, status=running(), runs_task=False)
    assert fail_repeatedly(command, "RuntimeError: again", FailureClass.CODE, lasts=7200.0) == ("", 100 * 7200.0)


@pytest.mark.parametrize("indices", [(0, 0, 0), (0, 1, 1), (0, 1, 0)])
@pytest.mark.parametrize(
    ("kind", "message"), [(FailureClass.OOM, "cannot allocate {} GiB"), (FailureClass.CODE, "exit code 1: set --data")]
)
def test_mistake_fails_third_attempt_and_blames_no_node(
    indices: tuple[int, ...], kind: FailureClass, message: str
) -> None:
    job = make_job(workers=2, status=running(), runs_task=False)
    identities = [{"uid": f"uid-{index}", "incarnation": 1} for index in range(2)]
    for n, index in enumerate(indices, 1):
        pods = [replace(active(i, n), **identity) for i, identity in enumerate(identities)]
        job = replace(job, status=run_plan(job, *pods, now=later(10 * n)).status)
        failure = replace(failed(message.format(n), kind), traceback="", step=None)
        pods[index] = replace(crashed(index, n, failure=failure), **identities[index])
        decision = run_plan(job, *pods, now=later(10 * n + 1))
        assert "NodeAvoided" not in [event.reason for event in decision.events]
        if decision.status.replacing:
            identities[index] = {"uid": "new", "incarnation": n + 1}
        job = replace(job, status=decision.status)
    assert condition(decision, ConditionType.FAILED).reason == "NoProgress"
    assert (job.status.attempts, job.status.node_failures) == (3, ())
