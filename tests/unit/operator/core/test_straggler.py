"""Tests the `Straggler` warning."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.messages import Progress
from disttrain_contract.step_times import RankTimes, Straggler
from disttrain_operator.core.conditions import ConditionType, WarningType, find
from disttrain_operator.core.model import TimeBucket
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.manifests.pacing import PROGRESS_INTERVAL, next_write_time
from support.snapshots import NOW, make_job, make_pod, make_report, run_plan, running, warning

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
    again = run_plan(make_job(status=status), *pods(replace(SLOW, factor=3.9), step=8))
    assert again.events == () and again.status.warnings == status.warnings
    recovered = run_plan(make_job(status=again.status), *pods(None, step=9))
    assert not recovered.status.warnings and find(recovered.status.conditions, ConditionType.DEGRADED) is None
    assert [e.reason for e in recovered.events] == ["Resolved"]


def test_no_warning_without_straggler() -> None:
    assert find_warning(run_plan(make_job(status=running()), *pods(None)).status, WarningType.STRAGGLER) is None


def test_warning_stays_until_progress_is_reported() -> None:
    status = run_plan(make_job(status=running()), *pods(SLOW)).status
    silent = [make_pod(i, make_report(1, AgentState.RUNNING)) for i in range(3)]
    assert warning(run_plan(make_job(status=status), *silent), WarningType.STRAGGLER)


def test_ranks_of_observed_script_are_compared() -> None:
    members = []
    for rank, data in enumerate([0.0, 2.0, 0.0]):
        times = RankTimes(rank=rank, data_seconds=data, compute_seconds=1.0, wait_seconds=2 - data, steps=48)
        report = replace(make_report(1, AgentState.RUNNING), rank_times=(times,))
        members.append(make_pod(rank, replace(report, progress=None if rank else Progress(step=50))))
    decision = run_plan(make_job(status=running()), *members)
    message = warning(decision, WarningType.STRAGGLER).message
    assert message.startswith("rank 1 on mnist-1") and "Its data loading is slow" in message
    assert [times.data_seconds for times in decision.status.progress.step_times] == [0, 2, 0]
    assert decision.status.replacement is None


def test_lost_time_is_not_productive_and_adds_no_write() -> None:
    slow = replace(SLOW, lost_seconds=0.25)
    before = run_plan(make_job(status=running()), *pods(slow)).status
    before = replace(before, goodput=replace(before.goodput, since=NOW - timedelta(seconds=60)))
    after = run_plan(make_job(status=before), *pods(slow, step=15)).status
    assert after.goodput.seconds[TimeBucket.STALLED] == 2 and after.goodput.since == NOW - timedelta(seconds=58)
    assert next_write_time(before, after, NOW, NOW) == NOW + PROGRESS_INTERVAL
