"""Tests the `Straggler` condition."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import AgentState, Progress, Straggler
from disttrain_operator.core.conditions import ConditionType, find
from support.snapshots import condition, make_job, make_pod, make_report, run_plan, running

SLOW = Straggler(rank=3, factor=4.1)


def pods(slow: Straggler | None, *, processes: int = 2, step: int = 7):
    report = make_report(1, AgentState.RUNNING, processes=processes)
    first = replace(report, progress=Progress(step=step, straggler=slow))
    return [make_pod(i, first if i == 0 else report, node=f"node-{i}") for i in range(3)]


def test_condition_names_pod_and_node() -> None:
    decision = run_plan(make_job(status=running()), *pods(SLOW))
    found = condition(decision, ConditionType.STRAGGLER)
    assert (found.status, found.reason) == ("True", "SlowRank")
    assert found.message.startswith("rank 3 on mnist-1 (node node-1) takes 4.1 times as long")
    (event,) = [e for e in decision.events if e.reason == "SlowRank"]
    assert event.warning and decision.actions == ()


def test_one_event_when_set_and_one_when_cleared() -> None:
    status = run_plan(make_job(status=running()), *pods(SLOW)).status
    again = run_plan(make_job(status=status), *pods(SLOW, step=8))
    assert again.events == ()
    recovered = run_plan(make_job(status=again.status), *pods(None, step=9))
    assert condition(recovered, ConditionType.STRAGGLER).status == "False" and [e.reason for e in recovered.events] == [
        "NoStraggler"
    ]


def test_no_condition_without_straggler() -> None:
    assert find(run_plan(make_job(status=running()), *pods(None)).status.conditions, ConditionType.STRAGGLER) is None


def test_condition_stays_until_progress_is_reported() -> None:
    status = run_plan(make_job(status=running()), *pods(SLOW)).status
    silent = [make_pod(i, make_report(1, AgentState.RUNNING)) for i in range(3)]
    assert condition(run_plan(make_job(status=status), *silent), ConditionType.STRAGGLER).status == "True"
