"""Tests the planner after an etcd restore, when agents have seen later incarnations than the status."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Pod
from support.snapshots import (
    active,
    condition,
    crashed,
    dead,
    failed,
    get_assignments,
    idle,
    later,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
)


def fenced(index: int, incarnation: int, by: int) -> Pod:
    """Return a pod whose rank was rejected by the fence on the checkpoint volume."""
    return crashed(index, incarnation, replace(failed("overtaken", FailureClass.NETWORK), fenced_by=by))


def test_incarnation_skips_past_the_highest_seen() -> None:
    decision = run_plan(make_job(status=running(1)), active(0, 3), active(1, 4), active(2, 4))
    assert decision.status.incarnation == 5 and not decision.actions, "the status is written first"
    running_condition = condition(decision, ConditionType.RUNNING)
    assert (running_condition.status, running_condition.reason) == ("False", "StatusRolledBack")
    assert "pod mnist-1 has seen 4 starts of the job, but the status only 1" in running_condition.message
    assert [e.reason for e in decision.events] == ["StatusRolledBack"]
    after = run_plan(make_job(status=decision.status), active(0, 3), active(1, 4), active(2, 4))
    assert {(a.incarnation, a.planned) for a in get_assignments(after).values()} == {(5, True)} and len(
        get_assignments(after)
    ) == 3


def test_rollback_to_before_first_start_clears_startup_deadline() -> None:
    job = make_job(workers=1, status=starting(1), startup_deadline=timedelta(seconds=10))
    decision = run_plan(job, active(0, 4), now=later(9000))
    assert decision.status.incarnation == 5
    assert run_plan(replace(job, status=decision.status), idle(0, 4), now=later(9001)).status.state != "Failed"


def test_rollback_is_not_a_failure() -> None:
    decision = run_plan(make_job(status=running(1)), crashed(0, 4), active(1, 4), active(2, 4))
    status = decision.status
    assert (status.incarnation, status.attempts, status.charges, status.recoveries) == (5, 0, (), 0)


def test_termination_message_reveals_rollback() -> None:
    """That incarnation has fenced the volume, even if its pod is gone."""
    decision = run_plan(make_job(status=running(1)), dead(0, report=make_report(4)), idle(1), idle(2))
    assert decision.status.incarnation == 5


def test_volume_fence_reveals_rollback() -> None:
    decision = run_plan(make_job(status=running(1)), fenced(0, 1, by=6), active(1, 1), active(2, 1))
    status = decision.status
    assert (status.incarnation, status.attempts, status.recoveries) == (7, 0, 0)
    assert (
        "the checkpoint volume, according to pod mnist-0, has seen 6 starts of the job, but the status only 1"
        in condition(decision, ConditionType.RUNNING).message
    )
    after = run_plan(make_job(status=status), fenced(0, 1, by=6), active(1, 1), active(2, 1))
    assert {a.incarnation for a in get_assignments(after).values()} == {7}, "the incarnation advances only once"


def test_rank_fenced_by_current_incarnation_is_ignored() -> None:
    """It is a leftover from the other side of a healed partition."""
    decision = run_plan(make_job(status=running(3)), fenced(0, 1, by=3), active(1, 3), active(2, 3))
    assert decision.status.incarnation == 3


def test_implausible_incarnation_is_ignored() -> None:
    decision = run_plan(make_job(status=running(1)), active(0, 2**63 - 1), active(1, 1), active(2, 1))
    assert decision.status.incarnation == 1


def test_foreign_pod_and_older_incarnations_are_ignored() -> None:
    foreign = make_pod(0, make_report(9), foreign=True)
    assert run_plan(make_job(status=starting(3)), foreign, active(1, 2), idle(2, 3)).status.incarnation == 3
