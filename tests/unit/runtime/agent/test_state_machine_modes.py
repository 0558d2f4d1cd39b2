"""Tests the agent's state machine with a command, whose ranks report their recovery mode while they run."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.messages import AgentState, Progress
from disttrain_runtime.agent.reports import RankReports
from disttrain_runtime.agent.state_machine import (
    AbortGroup,
    AgentEvent,
    Assigned,
    KillRanks,
    RankExited,
    RankModeChanged,
    SigtermReceived,
    StartRanks,
    TerminateRanks,
    Tick,
)
from tests.support.harness.agent_simulator import EVENTS, AgentSimulator, assign, assign_waiting, failure, members


def join(event: Assigned) -> Assigned:
    return Assigned(replace(event.assignment, joins_survivors=True))


def running(*in_process: int) -> AgentSimulator:
    pod = AgentSimulator()
    pod.send(assign(1))
    for rank in in_process:
        pod.send(RankModeChanged(rank, in_process=True))
    return pod


def test_in_process_rank_survives() -> None:
    pod = running(0, 1)
    assert pod.send(RankExited(0, failure())) == ()
    assert pod.send(join(assign(2))) == (AbortGroup(2), StartRanks(members(2), 0))
    assert pod.agent.kept == pod.agent.survivors == {1}


def test_rank_that_left_training_is_stopped() -> None:
    pod = running(0, 1)
    pod.send(RankModeChanged(1, in_process=False))
    assert pod.send(RankExited(0, failure())) == (TerminateRanks(),)


def test_survivors_restart_unless_the_group_joins_them() -> None:
    pod = running(0, 1)
    assert pod.send(assign(2)) == (AbortGroup(2, must_restart=True), TerminateRanks())
    assert pod.agent.survivors == frozenset()


def test_survivor_gets_time_to_save() -> None:
    pod = running()
    pod.send(RankModeChanged(1, in_process=False, can_save=True))
    assert pod.send(assign_waiting(2)) == (AbortGroup(2, must_restart=True), TerminateRanks())
    assert pod.send(Tick(), after=5.0) == ()
    assert (pod.agent.incarnation, pod.agent.ranks_with_state) == (1, {1})
    pod.send(RankExited(1, None))
    assert pod.send(Tick(), after=2.0) == (KillRanks(),), "the other rank has nothing to save"


def test_rank_before_training_is_replaced_beside_a_survivor() -> None:
    pod = running(1)
    assert pod.send(join(assign(2))) == (AbortGroup(2), KillRanks(frozenset({0})))
    assert pod.send(RankExited(0, None)) == (StartRanks(members(2), 0),)
    assert (pod.agent.kept, pod.agent.next_deadline()) == ({1}, None)


def test_survivor_that_leaves_training_while_waiting_is_replaced() -> None:
    pod = running(0, 1)
    pod.send(join(assign_waiting(2)))
    pod.send(RankModeChanged(0, in_process=False))
    assert pod.send(join(assign(2))) == (KillRanks(frozenset({0})),)
    assert pod.agent.kept == {1}


def test_exit_code_zero_after_sigterm_is_not_success() -> None:
    pod = running(0, 1)
    for event in (SigtermReceived(), RankExited(0, None), RankExited(1, None)):
        pod.send(event)
    assert pod.state is AgentState.STOPPED and pod.agent.exit_code != 0


MODE_EVENTS = st.one_of(
    EVENTS,
    st.builds(RankModeChanged, st.integers(0, 1), st.booleans(), st.booleans()),
    st.builds(join, st.builds(assign, st.integers(0, 4)) | st.builds(assign_waiting, st.integers(0, 4))),
)


@given(st.lists(MODE_EVENTS, max_size=30))
def test_only_in_process_ranks_enter_the_next_group(events: list[AgentEvent]) -> None:
    pod = running(0)
    for event in filter(pod.is_possible, events):
        live = pod.agent.live - {event.local_rank} if isinstance(event, RankExited) else pod.agent.live
        if any(isinstance(action, StartRanks) for action in pod.send(event, after=0.5)):
            assert live == pod.agent.kept <= pod.agent.in_process
    pod.shut_down()


def test_speed_is_measured_between_reports() -> None:
    reports, speeds = RankReports(), []
    for step, now in ((1, 0.0), (11, 1.0), (31, 2.0), (111, 6.0), (1, 7.0), (26, 12.0)):
        reports = reports.with_message(0, Progress(step=step)).with_speed(reports.progress, now)
        speeds.append(reports.progress and reports.progress.steps_per_second)
    assert speeds == [None, 10.0, 10.0, 20.0, 20.0, 5.0]
