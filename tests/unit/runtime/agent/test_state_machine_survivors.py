"""Tests the agent's state machine with ranks that outlive their group."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import SECONDARY_FAILURE_DELAY_SECONDS, AgentState, Assignment
from disttrain_runtime.agent.state_machine import (
    ABANDON_SECONDS,
    UNKILLABLE_SECONDS,
    AbortGroup,
    AgentConfig,
    AgentEvent,
    Assigned,
    ConnectionChanged,
    ExitAgent,
    KillRanks,
    RankExited,
    RankFailed,
    RankGroupAborted,
    RankModeChanged,
    StartRanks,
    TerminateRanks,
    Tick,
)
from tests.support.harness.agent_simulator import (
    CONFIG,
    EVENTS,
    GIVE_UP_SECONDS,
    AgentSimulator,
    assign,
    assign_resize,
    assign_stop,
    assign_waiting,
    failure,
    join,
    members,
)

RESTART = AbortGroup(2, must_restart=True, restores_memory=True)
PEER_LOST = failure(1, FailureClass.NETWORK)


def running(config: AgentConfig = CONFIG) -> AgentSimulator:
    pod = AgentSimulator(config)
    pod.send(assign(1))
    report_memory_mode(pod)
    return pod


def report_memory_mode(pod: AgentSimulator) -> None:
    for rank in pod.agent.live:
        pod.send(RankModeChanged(rank, can_wait=True, can_save=True))


def test_remote_failure_keeps_all_ranks() -> None:
    pod = running()
    assert pod.send(RankGroupAborted(1, PEER_LOST)) == ()
    assert pod.state is AgentState.FAILED and pod.agent.failure == PEER_LOST
    assert pod.send(join(assign_waiting(2))) == (AbortGroup(2),), "peers must notice at once"
    assert (pod.state, pod.agent.live) == (AgentState.IDLE, {0, 1})
    assert pod.send(join(assign(2))) == (RESTART,)


def test_assignment_may_precede_failure_report() -> None:
    pod = running()
    assert pod.send(join(assign(2))) == (AbortGroup(2), RESTART)
    assert pod.send(RankGroupAborted(0, PEER_LOST)) == () and pod.agent.failure is None


def test_root_cause_replaces_secondary_failure() -> None:
    pod = running()
    pod.send(RankGroupAborted(1, PEER_LOST))
    pod.send(RankExited(0, failure(0)))
    assert pod.agent.failure == failure(0)


def test_secondary_failure_is_delayed_until_root_cause() -> None:
    pod = running()
    pod.send(RankGroupAborted(1, PEER_LOST))
    assert pod.agent.reported_state is AgentState.RUNNING, "rank 0 may be dying"
    pod.send(RankExited(0, failure(0)))
    assert (pod.agent.reported_state, pod.agent.failure) == (AgentState.FAILED, failure(0))


def test_secondary_failure_is_reported_after_all_ranks_or_delay() -> None:
    both, one = running(), running()
    both.send(RankGroupAborted(1, PEER_LOST))
    both.send(RankGroupAborted(0, PEER_LOST))
    assert (both.agent.reported_state, both.agent.next_deadline()) == (AgentState.FAILED, both.agent.give_up_at)
    one.send(RankGroupAborted(1, PEER_LOST))
    assert one.agent.next_deadline() == one.now + SECONDARY_FAILURE_DELAY_SECONDS
    assert one.send(Tick(), after=SECONDARY_FAILURE_DELAY_SECONDS) == ()
    assert one.agent.reported_state is AgentState.FAILED


def test_reported_ranks_reset_with_incarnation() -> None:
    pod = running()
    pod.send(RankGroupAborted(0, PEER_LOST))
    for event in (join(assign(2)), RankExited(0, None), RankExited(1, None)):
        pod.send(event)
    report_memory_mode(pod)
    pod.send(RankGroupAborted(1, PEER_LOST))
    assert pod.agent.reported_state is AgentState.RUNNING


def test_failing_rank_must_exit_before_restart() -> None:
    pod = running()
    assert pod.send(RankFailed(0, failure())) == ()
    assert pod.send(join(assign(2))) == (AbortGroup(2),)
    assert pod.send(RankExited(0, failure())) == (RESTART,)


def test_only_failing_rank_is_killed() -> None:
    pod = running()
    pod.send(RankFailed(0, failure()))
    assert pod.send(Tick(), after=ABANDON_SECONDS) == (KillRanks(frozenset({0})),)


def test_rank_exits_while_waiting() -> None:
    pod = running()
    pod.send(RankGroupAborted(0, PEER_LOST))
    pod.send(join(assign_waiting(2)))
    assert pod.send(RankExited(0, failure())) == ()
    assert pod.send(join(assign(2))) == (RESTART,)


def test_all_ranks_exit_while_waiting() -> None:
    pod = running()
    pod.send(join(assign_waiting(2)))
    pod.send(RankExited(0, failure()))
    assert pod.send(RankExited(1, failure())) == ()
    assert pod.send(join(assign(2))) == (StartRanks(members(2), 0),)


def test_group_rank_comes_from_assignment() -> None:
    pod = AgentSimulator()
    assignment = Assignment(job_uid="job", incarnation=1, membership=members(1), group_rank=1)
    assert pod.send(Assigned(assignment)) == (StartRanks(members(1), 1),)


def test_excluded_pod_stops_ranks() -> None:
    pod = running(replace(CONFIG, worker_index=1))
    assert pod.send(join(assign(2, workers=1))) == (TerminateRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == ()
    assert pod.state is AgentState.IDLE
    assert pod.send(join(assign(3))) == (StartRanks(members(3), 1),), "the pod can rejoin"


def test_excluded_ranks_get_short_deadline() -> None:
    pod = running(replace(CONFIG, worker_index=1))
    assert pod.send(join(assign_resize(2, workers=1))) == (TerminateRanks(),)
    assert pod.agent.next_deadline() == pod.now + ABANDON_SECONDS


def test_stopping_ranks_are_not_kept() -> None:
    pod = running(replace(CONFIG, worker_index=1))
    pod.send(join(assign(2, workers=1)))
    assert pod.send(join(assign(3))) == ()
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (StartRanks(members(3), 1),)


def test_waiting_ranks_are_stopped_after_timeout() -> None:
    pod = running()
    pod.send(RankGroupAborted(0, PEER_LOST))
    assert pod.send(Tick(), after=GIVE_UP_SECONDS) == (TerminateRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (ExitAgent(PEER_LOST.exit_code),)


def test_ranks_wait_indefinitely_while_disconnected() -> None:
    """Their memory may contain the only copy of hours of training."""
    pod = running()
    pod.send(ConnectionChanged(False))
    pod.send(RankExited(0, failure()))
    assert pod.send(Tick(), after=10 * GIVE_UP_SECONDS) == () and pod.agent.live == {1}
    pod.send(ConnectionChanged(True))
    assert pod.send(Tick(), after=GIVE_UP_SECONDS - 1) == (), "the operator needs time to respond"
    assert pod.send(join(assign(2))) == (AbortGroup(2), RESTART)


def test_disconnect_resets_timeout() -> None:
    pod = running()
    pod.send(RankGroupAborted(0, PEER_LOST))
    pod.send(ConnectionChanged(False), after=GIVE_UP_SECONDS - 1)
    assert pod.send(Tick(), after=GIVE_UP_SECONDS) == ()
    pod.send(ConnectionChanged(True))
    assert pod.send(Tick(), after=GIVE_UP_SECONDS) == (TerminateRanks(),)


def test_stop_while_waiting_sends_sigterm() -> None:
    pod = running()
    pod.send(join(assign_waiting(2)))
    assert pod.send(assign_stop(2)) == (TerminateRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (ExitAgent(143),)


def test_standalone_keeps_no_ranks() -> None:
    pod = running(replace(CONFIG, standalone=True))
    assert pod.send(RankGroupAborted(1, PEER_LOST)) == (TerminateRanks(),)


SURVIVOR_EVENTS = st.one_of(
    EVENTS.map(lambda event: join(event) if isinstance(event, Assigned) else event),
    st.builds(RankGroupAborted, st.integers(0, 1), st.just(PEER_LOST)),
    st.builds(RankModeChanged, st.integers(0, 1), st.just(True), st.just(True)),
)


@given(st.lists(st.tuples(SURVIVOR_EVENTS, st.sampled_from([0.0, 0.5, 3.0, 61.0])), max_size=40))
def test_invariants_hold_for_any_events(events: list[tuple[AgentEvent, float]]) -> None:
    pod, incarnations, exits = running(), [1], 0
    for event, after in events:
        if not pod.is_possible(event):
            continue
        for action in pod.send(event, after):
            if isinstance(action, StartRanks):
                assert action.members.incarnation > incarnations[-1], "incarnations must increase"
                assert not pod.agent.failing, "a failing rank must not join"
                incarnations.append(action.members.incarnation)
            exits += isinstance(action, ExitAgent)
        agent = pod.agent
        assert exits <= 1 and agent.failing <= agent.live
        if agent.exit_code is not None:
            assert not agent.live
        if agent.state is AgentState.FAILED and agent.exit_code is None:
            assert pod.killed or agent.next_deadline() is not None or not agent.connected, (
                "the agent waits without a timer"
            )


@given(st.lists(SURVIVOR_EVENTS, max_size=20))
def test_agent_always_exits_after_sigterm(events: list[AgentEvent]) -> None:
    pod = running()
    for event in filter(pod.is_possible, events):
        pod.send(event)
    pod.shut_down()


def test_unkillable_rank_makes_pod_exit() -> None:
    """The rank is blocked in the kernel, for example on a GPU, so it cannot be replaced."""
    pod = running()
    pod.send(RankFailed(0, failure()))
    assert pod.send(join(assign(2))) == (AbortGroup(2),), "rank 0 still exists"
    assert pod.send(Tick(), after=ABANDON_SECONDS) == (KillRanks(frozenset({0})),)
    assert pod.send(Tick(), after=UNKILLABLE_SECONDS - 1) == ()
    assert pod.send(Tick(), after=1) == (TerminateRanks(),), "the other ranks may save"
    assert pod.send(RankExited(1, None)) == (ExitAgent(143),), "the new incarnation has no failure"


def test_new_standby_stops_ranks() -> None:
    pod = running()
    standby = Assigned(Assignment(job_uid="job", incarnation=2, planned=True, joins_survivors=True))
    assert pod.send(standby) == (TerminateRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == () and pod.state is AgentState.IDLE
