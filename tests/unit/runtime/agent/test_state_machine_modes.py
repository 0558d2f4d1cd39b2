"""Tests the agent's state machine with ranks that report their recovery mode while they run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.exits import ExitCode
from disttrain_contract.messages import AgentState, Progress
from disttrain_runtime.agent.reports import RankReports
from disttrain_runtime.agent.state_machine import (
    FLUSH_BYTES_PER_SECOND,
    LEAVE_SECONDS,
    AbortGroup,
    AgentEvent,
    Assigned,
    ExitAgent,
    KillRanks,
    RankExited,
    RankModeChanged,
    SigtermReceived,
    StartRanks,
    TerminateRanks,
    Tick,
)
from tests.support.harness.agent_simulator import (
    CONFIG,
    EVENTS,
    AgentSimulator,
    assign,
    assign_waiting,
    failure,
    join,
    members,
)


def running(*survivors: int) -> AgentSimulator:
    pod = AgentSimulator()
    pod.send(assign(1))
    for rank in survivors:
        pod.send(RankModeChanged(rank, can_wait=True, can_save=True))
    return pod


def test_rank_that_left_training_is_stopped() -> None:
    pod = running(0, 1)
    pod.send(RankModeChanged(1, can_wait=False))
    assert pod.send(RankExited(0, failure())) == (TerminateRanks(),)


def test_survivors_restart_unless_the_group_joins_them() -> None:
    pod = running(0, 1)
    assert pod.send(assign(2)) == (AbortGroup(2, must_restart=True), TerminateRanks())
    assert pod.agent.survivors == frozenset()


def test_survivor_gets_time_to_save() -> None:
    pod = running()
    pod.send(RankModeChanged(1, can_wait=False, can_save=True))
    assert pod.send(assign_waiting(2)) == (AbortGroup(2, must_restart=True), TerminateRanks())
    assert pod.send(Tick(), after=5.0) == ()
    assert (pod.agent.incarnation, pod.agent.ranks_with_state) == (1, {1})
    pod.send(RankExited(1, None))
    assert pod.send(Tick(), after=2.0) == (KillRanks(),), "the other rank has nothing to save"


def test_rank_before_training_is_killed_beside_a_survivor() -> None:
    pod = running(1)
    assert pod.send(join(assign(2))) == (AbortGroup(2), KillRanks(frozenset({0})))
    assert pod.send(RankExited(0, None)) == (RESTART_FROM_MEMORY,)
    assert pod.agent.kept == {1}


def test_survivor_that_leaves_training_while_waiting_is_killed() -> None:
    pod = running(0, 1)
    pod.send(join(assign_waiting(2)))
    pod.send(RankModeChanged(0, can_wait=False))
    assert pod.send(join(assign(2))) == (KillRanks(frozenset({0})),)
    assert pod.agent.kept == {1}


def test_exit_code_zero_after_sigterm_is_not_success() -> None:
    pod = running(0, 1)
    for event in (SigtermReceived(), RankExited(0, None), RankExited(1, None)):
        pod.send(event)
    assert pod.state is AgentState.STOPPED and pod.agent.exit_code != 0


RESTART_FROM_MEMORY = AbortGroup(2, must_restart=True, restores_memory=True)


def waiting_in_memory_mode() -> AgentSimulator:
    """Return a pod whose ranks have left a failed group, while the next one is not complete."""
    pod = running()
    for rank in (0, 1):
        pod.send(RankModeChanged(rank, can_wait=True, can_save=True))
    assert pod.send(join(assign_waiting(2))) == (AbortGroup(2),)
    return pod


def exiting_in_memory_mode() -> AgentSimulator:
    pod = waiting_in_memory_mode()
    assert pod.send(join(assign(2))) == (RESTART_FROM_MEMORY,)
    return pod


def test_memory_ranks_wait_for_the_group() -> None:
    pod = waiting_in_memory_mode()
    assert (pod.agent.survivors, pod.agent.next_deadline()) == ({0, 1}, None)
    assert pod.send(join(assign(2)), after=3600.0) == (RESTART_FROM_MEMORY,)


def test_ranks_start_after_all_memory_ranks_have_exited() -> None:
    pod = exiting_in_memory_mode()
    assert pod.send(RankModeChanged(0, can_wait=False)) == pod.send(RankExited(1, None)) == ()
    assert pod.send(RankExited(0, failure())) == (StartRanks(members(2), 0),)
    assert (pod.state, pod.agent.failure, pod.agent.next_deadline()) == (AgentState.RUNNING, None, None)
    assert not pod.agent.kept


def test_memory_rank_restarts_beside_a_dead_one() -> None:
    pod = running()
    pod.send(RankModeChanged(1, can_wait=True, can_save=True))
    assert pod.send(RankExited(0, failure())) == ()
    assert pod.send(join(assign(2))) == (AbortGroup(2), RESTART_FROM_MEMORY)
    assert pod.send(RankExited(1, None)) == (StartRanks(members(2), 0),)


def test_memory_rank_is_killed_at_the_deadline() -> None:
    pod = exiting_in_memory_mode()
    pod.send(RankExited(0, None))
    assert pod.send(Tick(), after=LEAVE_SECONDS - 1) == ()
    assert pod.send(Tick(), after=1.0) == (KillRanks(),)
    assert pod.send(RankExited(1, None)) == (StartRanks(members(2), 0),)


def test_memory_rank_that_writes_gets_more_time() -> None:
    pod = exiting_in_memory_mode()
    assert pod.send(Tick(saved_bytes=FLUSH_BYTES_PER_SECOND), after=LEAVE_SECONDS) == ()
    assert pod.send(Tick(), after=CONFIG.stop_seconds) == ()
    assert pod.send(Tick(), after=1.0) == (KillRanks(),)


def test_sigterm_reaches_waiting_memory_ranks() -> None:
    pod = waiting_in_memory_mode()
    assert pod.send(SigtermReceived(may_hand_over=True)) == (TerminateRanks(),)
    assert pod.send(join(assign(2))) == ()
    assert pod.agent.next_deadline() == pod.now + CONFIG.stop_seconds


@pytest.mark.parametrize("create_pod", [waiting_in_memory_mode, exiting_in_memory_mode])
def test_memory_ranks_do_not_restart_after_sigterm(create_pod: Callable[[], AgentSimulator]) -> None:
    pod = create_pod()
    for event in (SigtermReceived(), join(assign(2)), RankExited(0, None)):
        pod.send(event)
    assert pod.send(RankExited(1, None)) == (ExitAgent(ExitCode.STOPPED),)


def test_waiting_memory_ranks_outlive_a_second_incarnation() -> None:
    pod = waiting_in_memory_mode()
    assert pod.send(join(assign_waiting(3))) == (AbortGroup(3),)
    assert pod.send(join(assign(3))) == (replace(RESTART_FROM_MEMORY, incarnation=3),)


@pytest.mark.parametrize("event", [assign(3), join(assign(3))])
def test_exiting_memory_ranks_skip_an_incarnation(event: Assigned) -> None:
    pod = exiting_in_memory_mode()
    deadline = pod.agent.next_deadline()
    assert pod.send(event, after=1.0) == pod.send(RankExited(0, None)) == ()
    assert pod.agent.next_deadline() == deadline
    assert pod.send(RankExited(1, None)) == (StartRanks(members(3), 0),)


def test_memory_ranks_save_after_oom_kill() -> None:
    assignment = replace(join(assign(2)).assignment, membership=replace(members(2), was_oom_killed=True))
    assert waiting_in_memory_mode().send(Assigned(assignment)) == (AbortGroup(2, must_restart=True),)


MODE_EVENTS = st.one_of(
    EVENTS,
    st.builds(RankModeChanged, st.integers(0, 1), st.booleans(), st.booleans()),
    st.builds(join, st.builds(assign, st.integers(0, 4)) | st.builds(assign_waiting, st.integers(0, 4))),
)


@given(
    st.sampled_from([lambda: running(0), waiting_in_memory_mode, exiting_in_memory_mode]),
    st.lists(MODE_EVENTS, max_size=30),
)
def test_no_rank_enters_the_next_group(create_pod: Callable[[], AgentSimulator], events: list[AgentEvent]) -> None:
    pod = create_pod()
    for event in filter(pod.is_possible, events):
        live = pod.agent.live - {event.local_rank} if isinstance(event, RankExited) else pod.agent.live
        if any(isinstance(action, StartRanks) for action in pod.send(event, after=0.5)):
            assert not live
        if pod.agent.live and pod.agent.stop_reason is not None and pod.agent.exit_code is None:
            assert pod.agent.kill_at is not None
    pod.shut_down()


def test_speed_is_measured_between_reports() -> None:
    reports, speeds = RankReports(), []
    for step, now in ((1, 0.0), (11, 1.0), (31, 2.0), (111, 6.0), (1, 7.0), (26, 12.0)):
        reports = reports.with_message(0, Progress(step=step)).with_speed(reports.progress, now)
        speeds.append(reports.progress and reports.progress.steps_per_second)
    assert speeds == [None, 10.0, 10.0, 20.0, 20.0, 5.0]
