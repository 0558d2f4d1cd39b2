"""The cluster's memory was put back to an earlier time: agents have seen incarnations that the status knows nothing of."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Pod
from support.snapshots import (
    a_report,
    at_work,
    condition,
    crashed,
    dead,
    failed,
    idle,
    later,
    make_job,
    make_pod,
    run_plan,
    running,
    starting,
    told,
)


def refused(index: int, incarnation: int, by: int) -> Pod:
    """Its rank may not have the checkpoint volume."""
    return crashed(index, incarnation, replace(failed("overtaken", FailureClass.NETWORK), fenced_by=by))


def test_the_numbers_go_on_behind_the_newest_that_anybody_has_seen() -> None:
    answer = run_plan(make_job(status=running(1)), at_work(0, 3), at_work(1, 4), at_work(2, 4))
    assert answer.status.incarnation == 5 and not answer.actions, "written first"
    why = condition(answer, ConditionType.RUNNING)
    assert (why.status, why.reason) == ("False", "StatusPutBack")
    assert "pod mnist-1 is in incarnation 4, the status was in 1" in why.message
    assert [e.reason for e in answer.events] == ["StatusPutBack"]
    after = run_plan(make_job(status=answer.status), at_work(0, 3), at_work(1, 4), at_work(2, 4))
    assert {(a.incarnation, a.planned) for a in told(after).values()} == {(5, True)} and len(told(after)) == 3


def test_a_job_put_back_to_before_its_first_start_has_run_all_the_same() -> None:
    job = make_job(workers=1, status=starting(1), startup_deadline=timedelta(seconds=10))
    answer = run_plan(job, at_work(0, 4), now=later(9000))
    assert answer.status.incarnation == 5
    assert run_plan(replace(job, status=answer.status), idle(0, 4), now=later(9001)).status.state != "Failed"


def test_nobody_has_failed() -> None:
    answer = run_plan(make_job(status=running(1)), crashed(0, 4), at_work(1, 4), at_work(2, 4))
    status = answer.status
    assert (status.incarnation, status.attempts, status.charges, status.recoveries) == (5, 0, (), 0)


def test_last_words_count_too() -> None:
    """The volume is fenced by that incarnation, whoever lives."""
    answer = run_plan(make_job(status=running(1)), dead(0, report=a_report(4)), idle(1), idle(2))
    assert answer.status.incarnation == 5


def test_a_volume_that_no_pod_has_outlived_tells_through_the_rank_that_it_refused() -> None:
    """Not charged: nobody failed, and one start was enough to find out."""
    answer = run_plan(make_job(status=running(1)), refused(0, 1, by=6), at_work(1, 1), at_work(2, 1))
    status = answer.status
    assert (status.incarnation, status.attempts, status.recoveries) == (7, 0, 0)
    assert (
        "the checkpoint volume, says pod mnist-0, is in incarnation 6, the status was in 1"
        in condition(answer, ConditionType.RUNNING).message
    )
    after = run_plan(make_job(status=status), refused(0, 1, by=6), at_work(1, 1), at_work(2, 1))
    assert {a.incarnation for a in told(after).values()} == {7}, "said once, not again and again"


def test_a_leftover_that_was_overtaken_by_the_present_group_is_no_news() -> None:
    """A zombie behind a partition that has healed."""
    answer = run_plan(make_job(status=running(3)), refused(0, 1, by=3), at_work(1, 3), at_work(2, 3))
    assert answer.status.incarnation == 3


def test_a_number_that_no_status_could_hold_is_not_believed() -> None:
    answer = run_plan(make_job(status=running(1)), at_work(0, 2**63 - 1), at_work(1, 1), at_work(2, 1))
    assert answer.status.incarnation == 1


def test_a_stranger_has_no_say_and_what_is_older_is_the_usual() -> None:
    stranger = make_pod(0, a_report(9), foreign=True)
    assert run_plan(make_job(status=starting(3)), stranger, at_work(1, 2), idle(2, 3)).status.incarnation == 3
