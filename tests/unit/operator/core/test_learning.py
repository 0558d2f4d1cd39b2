"""Tests the `Learning` condition, which reports steps that do not change the parameters."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import AgentState, Progress
from disttrain_operator.core.conditions import ConditionType, find
from support.snapshots import condition, make_job, make_pod, make_report, run_plan, running


def pods(since: int | None, step: int, parameters_changed: bool = False):
    report = make_report(1, AgentState.RUNNING)
    first = replace(report, progress=Progress(step=step, unchanged_since=since, parameters_changed=parameters_changed))
    return [make_pod(i, first if i == 0 else report) for i in range(3)]


def test_unchanged_weights_set_condition_and_one_event() -> None:
    decision = run_plan(make_job(status=running()), *pods(40, 150))
    found = condition(decision, ConditionType.LEARNING)
    assert (found.status, found.reason) == ("False", "WeightsUnchanged")
    assert "since step 40" in found.message
    assert [e.warning for e in decision.events if e.reason == "WeightsUnchanged"] == [True] and decision.actions == ()
    later = run_plan(make_job(status=decision.status), *pods(40, 900))
    assert later.events == ()
    recovered = run_plan(make_job(status=later.status), *pods(None, 901, parameters_changed=True))
    assert condition(recovered, ConditionType.LEARNING).status == "True" and [e.reason for e in recovered.events] == [
        "WeightsChanging"
    ]


def test_restarted_group_does_not_clear_condition() -> None:
    """It has not compared the parameters yet."""
    status = run_plan(make_job(status=running()), *pods(40, 150)).status
    assert condition(run_plan(make_job(status=status), *pods(None, 160)), ConditionType.LEARNING).status == "False"


def test_healthy_job_has_no_condition() -> None:
    assert (
        find(run_plan(make_job(status=running()), *pods(None, 150)).status.conditions, ConditionType.LEARNING) is None
    )
