"""Tests the planner's view of agents, including those that have not connected to a new leader."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_operator.agent_server.hub import AgentStatus
from disttrain_operator.agent_server.observe_agent import (
    RECONNECT_SECONDS,
    build_agent_view,
    build_missing_agent_view,
    is_reconnect_expected,
)
from disttrain_operator.core.conditions import ConditionType, set_condition
from disttrain_operator.core.model import ContainerExit
from support.snapshots import NOW, failed, make_job, make_pod, make_report, running, starting


def test_no_view_before_first_report() -> None:
    assert build_agent_view(AgentStatus(connected=True, last_seen_age=0.1)) is None


def test_failure_age_includes_report_age() -> None:
    report = make_report(1, AgentState.FAILED, failure=failed(ago=2.0))
    view = build_agent_view(AgentStatus(report=report, report_age=3.0, connected=True, last_seen_age=0.5))
    assert view is not None and view.report.failure is not None
    assert view.report.failure.seconds_ago == 5.0 and view.silent_seconds == 0.0


def test_silence_counts_from_last_frame() -> None:
    view = build_agent_view(AgentStatus(report=make_report(), report_age=9.0, connected=False, last_seen_age=7.5))
    assert view is not None and (view.connected, view.silent_seconds) == (False, 7.5)


def test_member_that_does_not_reconnect_is_silent() -> None:
    job, pod = make_job(status=running()), make_pod(0)
    assert build_missing_agent_view(job, pod, RECONNECT_SECONDS) is None, "it still has time to connect"
    view = build_missing_agent_view(job, pod, RECONNECT_SECONDS + 4)
    assert view is not None and view.silent_seconds == 4.0 and not view.connected


def test_replaced_pod_that_does_not_reconnect_is_silent() -> None:
    job = make_job(status=starting(2, replacing=("uid-0",)))
    assert build_missing_agent_view(job, make_pod(0), 60.0) is not None
    assert build_missing_agent_view(job, make_pod(1), 60.0) is None


def test_starting_or_exited_pod_is_not_silent() -> None:
    assert build_missing_agent_view(make_job(status=starting()), make_pod(0), 60.0) is None
    assert build_missing_agent_view(make_job(status=running()), make_pod(0, ip=None), 60.0) is None
    assert (
        build_missing_agent_view(make_job(status=running()), make_pod(0, exit=ContainerExit(exit_code=0)), 60.0) is None
    )


def test_new_leader_waits_for_live_pods() -> None:
    job = make_job(status=running(observed_generation=1))
    assert is_reconnect_expected(job, make_pod(0))
    assert not is_reconnect_expected(job, make_pod(0, exit=ContainerExit(exit_code=1)))
    assert not is_reconnect_expected(job, make_pod(0, deleting=True))


def test_new_leader_does_not_wait_after_spec_change() -> None:
    job = make_job(status=running(observed_generation=1))
    assert not is_reconnect_expected(replace(job, generation=2), make_pod(0))


def test_new_leader_does_not_wait_for_finished_job() -> None:
    done = running(observed_generation=1)
    done = replace(
        done, conditions=set_condition(done.conditions, ConditionType.SUCCEEDED, True, "x", "", generation=1, now=NOW)
    )
    assert not is_reconnect_expected(make_job(status=done), make_pod(0))
