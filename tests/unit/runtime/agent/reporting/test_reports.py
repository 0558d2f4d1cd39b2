"""Tests how the messages of ranks become the pod's report."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, CheckpointProblem, Failure, Progress, Restore
from disttrain_runtime.agent.reporting.reports import RankReports, build_report
from disttrain_runtime.agent.state_machine import AgentSnapshot

SAVED = Checkpoint(step=5, digest="d", path="p", incarnation=1, time="t")
PROBLEM = CheckpointProblem(step=6, reason="DiskFull", message="no space")
FAILURE = Failure(rank=0, local_rank=0, exit_code=1, failure_class=FailureClass.CODE, message="no")


def test_latest_message_of_each_kind_is_kept() -> None:
    reports = (
        RankReports()
        .with_message(0, Progress(step=1))
        .with_message(0, Progress(step=2))
        .with_message(0, Restore(step=1, source="volume"))
    )
    assert reports.progress == Progress(step=2) and reports.step == 2 and reports.restore and reports.restore.step == 1


def test_commit_clears_checkpoint_problem() -> None:
    reports = RankReports().with_message(0, SAVED).with_message(0, PROBLEM)
    assert reports.checkpoint == SAVED and reports.checkpoint_problem == PROBLEM
    assert reports.with_message(0, replace(SAVED, step=7)).checkpoint_problem is None


def test_first_failure_of_rank_is_kept() -> None:
    reports = RankReports().with_message(1, FAILURE).with_message(1, replace(FAILURE, message="also"))
    assert reports.failures == {1: FAILURE}


def test_failure_is_dropped_when_rank_exits() -> None:
    reports = RankReports().with_message(0, FAILURE).with_message(1, FAILURE).without_failure(0)
    assert reports.failures == {1: FAILURE} and reports.without_failure(0) == reports


def test_next_incarnation_keeps_only_checkpoint() -> None:
    reports = (
        RankReports()
        .with_message(0, Progress(step=2))
        .with_message(0, SAVED)
        .with_message(0, PROBLEM)
        .with_message(0, FAILURE)
    )
    assert reports.next_incarnation() == RankReports(checkpoint=SAVED)


def test_report_includes_failure_age() -> None:
    agent = AgentSnapshot(state=AgentState.FAILED, incarnation=2, failure=FAILURE, failed_at=10.0)
    report = build_report(agent, RankReports(progress=Progress(step=3)), processes=2, now=12.5)
    assert report.failure and report.failure.seconds_ago == 2.5
    assert (report.incarnation, report.processes, report.progress) == (2, 2, Progress(step=3))


def test_delayed_failure_is_not_reported() -> None:
    agent = AgentSnapshot(
        state=AgentState.FAILED, incarnation=2, failure=FAILURE, failed_at=10.0, report_failure_at=11.0
    )
    report = build_report(agent, RankReports(), processes=2, now=10.5, waiting=True)
    assert (report.state, report.failure, report.waiting) == (AgentState.RUNNING, None, True)


def test_speed_is_measured_between_reports() -> None:
    reports, speeds = RankReports(), []
    for step, now in ((1, 0.0), (11, 1.0), (31, 2.0), (111, 6.0), (1, 7.0), (26, 12.0)):
        reports = reports.with_message(0, Progress(step=step)).with_speed(reports.progress, now)
        speeds.append(reports.progress and reports.progress.steps_per_second)
    assert speeds == [None, 10.0, 10.0, 20.0, 20.0, 5.0]
