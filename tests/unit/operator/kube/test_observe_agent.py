from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import AgentState
from disttrain_operator.agent_server.hub import AgentStatus
from disttrain_operator.core.conditions import ConditionType, set_condition
from disttrain_operator.core.model import ContainerExit
from disttrain_operator.kube.observe_agent import RECONNECT_SECONDS, build_agent_view, is_reconnect_expected, build_missing_agent_view
from support.snapshots import NOW, a_report, failed, make_job, make_pod, running, starting


def test_an_agent_that_has_not_reported_is_unknown() -> None:
    assert build_agent_view(AgentStatus(connected=True, last_seen_age=0.1)) is None


def test_the_age_of_a_failure_grows_while_its_report_lies_here() -> None:
    report = a_report(1, AgentState.FAILED, failure=failed(ago=2.0))
    seen = build_agent_view(AgentStatus(report=report, report_age=3.0, connected=True, last_seen_age=0.5))
    assert seen is not None and seen.report.failure is not None
    assert seen.report.failure.seconds_ago == 5.0 and seen.silent_seconds == 0.0


def test_silence_counts_from_the_last_sign_of_life() -> None:
    seen = build_agent_view(AgentStatus(report=a_report(), report_age=9.0, connected=False, last_seen_age=7.5))
    assert seen is not None and (seen.connected, seen.silent_seconds) == (False, 7.5)


def test_a_member_that_never_dialled_a_new_leader_has_been_silent_since() -> None:
    job, pod = make_job(status=running()), make_pod(0)
    assert build_missing_agent_view(job, pod, RECONNECT_SECONDS) is None, "it still has time to dial"
    seen = build_missing_agent_view(job, pod, RECONNECT_SECONDS + 4)
    assert seen is not None and seen.silent_seconds == 4.0 and not seen.connected


def test_a_pod_that_is_being_replaced_had_an_agent_too() -> None:
    job = make_job(status=starting(2, replacing=("uid-0",)))
    assert build_missing_agent_view(job, make_pod(0), 60.0) is not None
    assert build_missing_agent_view(job, make_pod(1), 60.0) is None


def test_a_pod_that_is_still_starting_is_not_silent() -> None:
    assert build_missing_agent_view(make_job(status=starting()), make_pod(0), 60.0) is None
    assert build_missing_agent_view(make_job(status=running()), make_pod(0, ip=None), 60.0) is None
    assert build_missing_agent_view(make_job(status=running()), make_pod(0, exit=ContainerExit(exit_code=0)), 60.0) is None


def test_a_new_leader_waits_for_agents_that_are_up() -> None:
    job = make_job(status=running(observed_generation=1))
    assert is_reconnect_expected(job, make_pod(0))
    assert not is_reconnect_expected(job, make_pod(0, exit=ContainerExit(exit_code=1)))
    assert not is_reconnect_expected(job, make_pod(0, deleting=True))


def test_nobody_waits_when_the_user_has_asked_for_something() -> None:
    job = make_job(status=running(observed_generation=1))
    assert not is_reconnect_expected(replace(job, generation=2), make_pod(0))


def test_nobody_waits_for_a_finished_job() -> None:
    done = running(observed_generation=1)
    done = replace(
        done, conditions=set_condition(done.conditions, ConditionType.SUCCEEDED, True, "x", "", generation=1, now=NOW)
    )
    assert not is_reconnect_expected(make_job(status=done), make_pod(0))
