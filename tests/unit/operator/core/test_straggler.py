"""Tests the `Straggler` warning."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import AgentState, Progress, Straggler
from disttrain_operator.core.conditions import ConditionType, WarningType, find
from disttrain_operator.core.warnings import find_warning
from support.snapshots import make_job, make_pod, make_report, run_plan, running, warning

SLOW = Straggler(rank=3, factor=4.1)


def pods(slow: Straggler | None, *, processes: int = 2, step: int = 7):
    report = make_report(1, AgentState.RUNNING, processes=processes)
    first = replace(report, progress=Progress(step=step, straggler=slow))
    return [make_pod(i, first if i == 0 else report, node=f"node-{i}") for i in range(3)]


def test_warning_names_pod_and_node() -> None:
    decision = run_plan(make_job(status=running()), *pods(SLOW))
    found = warning(decision, WarningType.STRAGGLER)
    assert found.reason == "SlowRank"
    assert found.message.startswith("rank 3 on mnist-1 (node node-1) takes 4.1 times as long")
    (event,) = [e for e in decision.events if e.reason == "SlowRank"]
    assert event.warning and decision.actions == ()


def test_one_event_when_set_and_one_when_cleared() -> None:
    status = run_plan(make_job(status=running()), *pods(SLOW)).status
    again = run_plan(make_job(status=status), *pods(SLOW, step=8))
    assert again.events == ()
    recovered = run_plan(make_job(status=again.status), *pods(None, step=9))
    assert not recovered.status.warnings and find(recovered.status.conditions, ConditionType.DEGRADED) is None
    assert [e.reason for e in recovered.events] == ["Resolved"]


def test_no_warning_without_straggler() -> None:
    assert find_warning(run_plan(make_job(status=running()), *pods(None)).status, WarningType.STRAGGLER) is None


def test_warning_stays_until_progress_is_reported() -> None:
    status = run_plan(make_job(status=running()), *pods(SLOW)).status
    silent = [make_pod(i, make_report(1, AgentState.RUNNING)) for i in range(3)]
    assert warning(run_plan(make_job(status=status), *silent), WarningType.STRAGGLER)
