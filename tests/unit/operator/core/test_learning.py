"""Tests the `Learning` warning, which reports steps that do not change the parameters."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.messages import Progress
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.warnings import find_warning
from support.snapshots import make_job, make_pod, make_report, run_plan, running, warning


def pods(since: int | None, step: int, parameters_changed: bool = False):
    report = make_report(1, AgentState.RUNNING)
    first = replace(report, progress=Progress(step=step, unchanged_since=since, parameters_changed=parameters_changed))
    return [make_pod(i, first if i == 0 else report) for i in range(3)]


def test_unchanged_weights_set_warning_and_one_event() -> None:
    decision = run_plan(make_job(status=running()), *pods(40, 150))
    found = warning(decision, WarningType.LEARNING)
    assert found.reason == "WeightsUnchanged"
    assert "since step 40" in found.message
    assert [e.warning for e in decision.events if e.reason == "WeightsUnchanged"] == [True] and decision.actions == ()
    later = run_plan(make_job(status=decision.status), *pods(40, 900))
    assert later.events == ()
    recovered = run_plan(make_job(status=later.status), *pods(None, 901, parameters_changed=True))
    assert not recovered.status.warnings and [e.reason for e in recovered.events] == ["Resolved"]


def test_restarted_group_does_not_clear_warning() -> None:
    """It has not compared the parameters yet."""
    status = run_plan(make_job(status=running()), *pods(40, 150)).status
    assert warning(run_plan(make_job(status=status), *pods(None, 160)), WarningType.LEARNING)


def test_healthy_job_has_no_warning() -> None:
    assert find_warning(run_plan(make_job(status=running()), *pods(None, 150)).status, WarningType.LEARNING) is None
