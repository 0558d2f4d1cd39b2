"""Tests the agent's state machine with ranks that take snapshots."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.agent_protocol import AgentState, Assignment
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import SECONDARY_FAILURE_DELAY_SECONDS
from disttrain_runtime.agent.state_machine import (
    ABANDON_SECONDS,
    FLUSH_BYTES_PER_SECOND,
    LONG_STEP_SECONDS,
    UNKILLABLE_SECONDS,
    AgentConfig,
    AgentEvent,
    Assigned,
    ConnectionChanged,
    ExitAgent,
    KillRanks,
    KillUnlessSaving,
    RankExited,
    RankFailed,
    RankModeChanged,
    SigtermReceived,
    StartRanks,
    TerminateRanks,
    Tick,
)
from support.harness.agent_simulator import (
    CONFIG,
    EVENTS,
    GIVE_UP_SECONDS,
    AgentSimulator,
    assign,
    assign_resize,
    assign_waiting,
    failure,
    members,
)

PEER_LOST = failure(1, FailureClass.NETWORK)


def running(config: AgentConfig = CONFIG) -> AgentSimulator:
    pod = AgentSimulator(config)
    pod.send(assign(1))
    report_memory_mode(pod)
    return pod


def report_memory_mode(pod: AgentSimulator) -> None:
    for rank in pod.agent.live:
        pod.send(RankModeChanged(rank, takes_snapshots=True))


def kill(*ranks: int) -> KillUnlessSaving:
    return KillUnlessSaving(frozenset(ranks))


def test_failure_kills_other_ranks_at_once() -> None:
    pod = running()
    assert pod.send(RankExited(0, failure())) == (kill(1),)
    assert pod.send(Tick(), after=ABANDON_SECONDS) == (KillRanks(),), "it was saving"


def test_new_incarnation_kills_ranks_at_once() -> None:
    pod = running()
    assert pod.send(assign(2)) == (kill(0, 1),)
    assert pod.send(RankExited(1, PEER_LOST)) == ()
    assert pod.send(RankExited(0, None)) == (StartRanks(members(2), 0),)
    assert (pod.state, pod.agent.failure, pod.agent.next_deadline()) == (AgentState.RUNNING, None, None)


def test_lost_peer_kills_nothing_until_the_cause_is_known() -> None:
    pod = running()
    assert pod.send(RankFailed(1, PEER_LOST)) == ()
    assert pod.send(assign_waiting(2)) == (kill(0),)


def test_lost_peer_may_become_an_orderly_stop() -> None:
    pod = running()
    pod.send(RankExited(1, PEER_LOST))
    assert pod.send(Assigned(replace(assign_waiting(1).assignment, stop_ranks=True))) == (TerminateRanks(),)
    assert pod.agent.kill_at == pod.now + CONFIG.stop_seconds


def test_ranks_that_left_training_get_sigterm() -> None:
    pod = running()
    for rank in (0, 1):
        pod.send(RankModeChanged(rank, takes_snapshots=False))
    assert pod.send(RankExited(0, failure())) == (TerminateRanks(),)


def test_resize_waits_for_a_long_step_and_its_save() -> None:
    pod = running()
    assert pod.send(assign_resize(2)) == (TerminateRanks(),)
    assert pod.send(Tick(), after=LONG_STEP_SECONDS - 1) == ()
    assert pod.send(Tick(saved_bytes=FLUSH_BYTES_PER_SECOND), after=1.0) == ()
    assert pod.send(Tick(), after=CONFIG.stop_seconds + 1) == (KillRanks(),)


def test_failure_during_an_orderly_stop_spares_only_a_save() -> None:
    pod = running()
    pod.send(assign_resize(2))
    deadline = pod.agent.kill_at
    assert pod.send(assign(3)) == (kill(0, 1),)
    assert pod.agent.kill_at == deadline


def test_terminating_pod_keeps_its_grace_period() -> None:
    pod = running()
    pod.send(SigtermReceived())
    assert pod.send(assign(2)) == pod.send(RankExited(0, None)) == ()
    assert pod.send(RankExited(1, None)) == (ExitAgent(143),)


def test_root_cause_replaces_secondary_failure() -> None:
    pod = running()
    pod.send(RankFailed(1, PEER_LOST))
    pod.send(RankExited(0, failure(0)))
    assert pod.agent.failure == failure(0)


def test_secondary_failure_is_delayed_until_root_cause() -> None:
    pod = running()
    pod.send(RankFailed(1, PEER_LOST))
    assert pod.agent.reported_state is AgentState.RUNNING, "rank 0 may be dying"
    pod.send(RankExited(0, failure(0)))
    assert (pod.agent.reported_state, pod.agent.failure) == (AgentState.FAILED, failure(0))


def test_secondary_failure_is_reported_after_all_ranks_or_delay() -> None:
    both, one = running(), running()
    both.send(RankFailed(1, PEER_LOST))
    both.send(RankFailed(0, PEER_LOST))
    assert (both.agent.reported_state, both.agent.next_deadline()) == (AgentState.FAILED, both.agent.kill_at)
    one.send(RankFailed(1, PEER_LOST))
    assert one.agent.next_deadline() == one.now + SECONDARY_FAILURE_DELAY_SECONDS
    assert one.send(Tick(), after=SECONDARY_FAILURE_DELAY_SECONDS) == ()
    assert one.agent.reported_state is AgentState.FAILED


def test_reported_ranks_reset_with_incarnation() -> None:
    pod = running()
    pod.send(RankFailed(0, PEER_LOST))
    for event in (assign(2), RankExited(0, None), RankExited(1, None)):
        pod.send(event)
    report_memory_mode(pod)
    pod.send(RankFailed(1, PEER_LOST))
    assert pod.agent.reported_state is AgentState.RUNNING


def test_failing_rank_may_print_its_traceback() -> None:
    pod = running()
    assert pod.send(RankFailed(0, failure())) == (kill(1),)
    assert pod.send(RankExited(1, None)) == pod.send(assign(2)) == ()
    assert pod.send(RankExited(0, failure())) == (StartRanks(members(2), 0),)


def test_group_rank_comes_from_assignment() -> None:
    pod = AgentSimulator()
    assignment = Assignment(job_uid="job", incarnation=1, membership=members(1), group_rank=1)
    assert pod.send(Assigned(assignment)) == (StartRanks(members(1), 1),)


def test_excluded_pod_stops_ranks() -> None:
    pod = running(replace(CONFIG, worker_index=1))
    assert pod.send(assign_resize(2, workers=1)) == (TerminateRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == ()
    assert pod.state is AgentState.IDLE
    assert pod.send(assign(3)) == (StartRanks(members(3), 1),), "the pod can rejoin"


def test_agent_waits_indefinitely_while_disconnected() -> None:
    """Its memory may contain the only copy of hours of training."""
    pod = running()
    pod.send(ConnectionChanged(False))
    pod.send(RankExited(0, failure()))
    pod.send(RankExited(1, None))
    assert pod.send(Tick(), after=10 * GIVE_UP_SECONDS) == ()
    pod.send(ConnectionChanged(True))
    assert pod.send(Tick(), after=GIVE_UP_SECONDS - 1) == (), "the operator needs time to respond"
    assert pod.send(assign(2)) == (StartRanks(members(2), 0),)


def test_disconnect_resets_timeout() -> None:
    pod = running()
    pod.send(RankExited(0, PEER_LOST))
    pod.send(RankExited(1, PEER_LOST))
    pod.send(ConnectionChanged(False), after=GIVE_UP_SECONDS - 1)
    assert pod.send(Tick(), after=GIVE_UP_SECONDS) == ()
    pod.send(ConnectionChanged(True))
    assert pod.send(Tick(), after=GIVE_UP_SECONDS) == (ExitAgent(PEER_LOST.exit_code),)


SNAPSHOT_EVENTS = st.one_of(
    EVENTS,
    st.builds(assign_resize, st.integers(0, 4)),
    st.builds(RankFailed, st.integers(0, 1), st.just(PEER_LOST)),
    st.builds(RankModeChanged, st.integers(0, 1), st.booleans()),
)


@given(st.lists(st.tuples(SNAPSHOT_EVENTS, st.sampled_from([0.0, 0.5, 3.0, 61.0])), max_size=40))
def test_invariants_hold_for_any_events(events: list[tuple[AgentEvent, float]]) -> None:
    pod, incarnations, exits = running(), [1], 0
    for event, after in events:
        if not pod.is_possible(event):
            continue
        live = pod.agent.live - {event.local_rank} if isinstance(event, RankExited) else pod.agent.live
        for action in pod.send(event, after):
            if isinstance(action, StartRanks):
                assert action.members.incarnation > incarnations[-1], "incarnations must increase"
                assert not live, "no rank may enter the next group"
                incarnations.append(action.members.incarnation)
            exits += isinstance(action, ExitAgent)
        agent = pod.agent
        assert exits <= 1
        if agent.exit_code is not None:
            assert not agent.live
        if agent.state is AgentState.FAILED and agent.exit_code is None:
            assert pod.killed or agent.next_deadline() is not None or not agent.connected, (
                "the agent waits without a timer"
            )


@given(st.lists(SNAPSHOT_EVENTS, max_size=20))
def test_agent_always_exits_after_sigterm(events: list[AgentEvent]) -> None:
    pod = running()
    for event in filter(pod.is_possible, events):
        pod.send(event)
    pod.shut_down()


def test_unkillable_rank_makes_pod_exit() -> None:
    """The rank is blocked in the kernel, for example on a GPU, so it cannot be replaced."""
    pod = running()
    pod.send(RankFailed(0, failure()))
    assert pod.send(RankExited(1, None)) == pod.send(assign(2)) == ()
    assert pod.send(Tick(), after=ABANDON_SECONDS) == (KillRanks(),)
    assert pod.send(Tick(), after=UNKILLABLE_SECONDS - 1) == ()
    assert pod.send(Tick(), after=1) == (ExitAgent(1),)


@pytest.mark.parametrize("is_terminating", [False, True])
def test_pod_waits_for_rank_only_while_volume_blocks(is_terminating: bool) -> None:
    pod = running()
    for event in (RankFailed(0, failure()), RankExited(1, None), assign(2)):
        pod.send(event)
    assert pod.send(Tick(is_volume_blocking=True), after=ABANDON_SECONDS) == (KillRanks(),)
    for _ in range(1000):
        assert pod.send(Tick(is_volume_blocking=True), after=UNKILLABLE_SECONDS) == ()
    if is_terminating:
        pod.send(SigtermReceived())
    assert pod.send(Tick(is_volume_blocking=is_terminating), after=UNKILLABLE_SECONDS) == (ExitAgent(1),)


def test_new_standby_stops_ranks() -> None:
    pod = running()
    standby = Assigned(Assignment(job_uid="job", incarnation=2, planned=True))
    assert pod.send(standby) == (TerminateRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == () and pod.state is AgentState.IDLE


def test_sigterm_shortens_the_wait_of_a_resize() -> None:
    pod = running()
    pod.send(assign_resize(2))
    pod.send(SigtermReceived(), after=1.0)
    assert pod.agent.kill_at == pod.now + CONFIG.stop_seconds
