"""Tests the agent's state machine with ranks that are restarted after a failure."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.agent_protocol import AgentState, Assignment
from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.state_machine import (
    ABANDON_SECONDS,
    AgentConfig,
    AgentEvent,
    AgentSnapshot,
    Assigned,
    ConnectionChanged,
    ExitAgent,
    KillRanks,
    RankExited,
    RankFailed,
    SigtermReceived,
    StartRanks,
    TerminateRanks,
    Tick,
    transition,
)
from support.harness.agent_simulator import (
    CONFIG,
    EVENTS,
    GIVE_UP_SECONDS,
    AgentSimulator,
    assign,
    assign_resize,
    assign_stop,
    assign_waiting,
    failure,
    members,
)


def running(incarnation: int = 1, config: AgentConfig = CONFIG) -> AgentSimulator:
    pod = AgentSimulator(config)
    assert pod.send(assign(incarnation)) == (StartRanks(members(incarnation), 0),)
    assert pod.state is AgentState.RUNNING
    return pod


def failed() -> AgentSimulator:
    """Return a pod in which rank 0 has failed and rank 1 has been stopped."""
    pod = running()
    assert pod.send(RankExited(0, failure())) == (TerminateRanks(),)
    assert pod.send(RankExited(1, None)) == ()
    assert pod.state is AgentState.FAILED
    return pod


def test_starts_ranks_when_group_is_complete() -> None:
    pod = AgentSimulator()
    assert pod.send(assign_waiting(1)) == ()
    assert (pod.state, pod.agent.incarnation) == (AgentState.IDLE, 1)
    assert pod.send(assign(1)) == (StartRanks(members(1), 0),)


def test_repeated_assignment_starts_nothing() -> None:
    pod = running()
    assert pod.send(assign(1)) == ()
    assert pod.send(assign_waiting(1)) == () and pod.send(assign(1)) == ()
    assert pod.send(assign(1, workers=3)) == (), "not even with other members"


def test_ignores_other_job() -> None:
    pod = AgentSimulator()
    for assigned in (assign(1), assign_stop(1)):
        assert pod.send(Assigned(replace(assigned.assignment, job_uid="another of the same name"))) == ()
    assert pod.agent == AgentSnapshot()


def test_ignores_older_incarnation() -> None:
    pod = running(incarnation=3)
    before = pod.agent
    for late in (assign(2), assign_waiting(1), assign_stop(2)):
        assert pod.send(late) == ()
    assert pod.agent == before


def test_ignores_membership_of_other_incarnation() -> None:
    pod = AgentSimulator()
    mixed = replace(assign(2).assignment, membership=members(1))
    assert pod.send(Assigned(mixed)) == () and pod.agent == AgentSnapshot()


def test_worker_outside_group_stays_idle() -> None:
    pod = AgentSimulator(replace(CONFIG, worker_index=2))
    assert pod.send(assign(1, workers=2)) == () and pod.state is AgentState.IDLE
    assert pod.send(assign(2, workers=3)) == (StartRanks(members(2, workers=3), 2),)


def test_new_incarnation_stops_old_ranks_first() -> None:
    pod = running()
    assert pod.send(assign(2)) == (TerminateRanks(),)
    assert (pod.state, pod.agent.incarnation) == (AgentState.RUNNING, 1), "the old ranks are still running"
    assert pod.send(RankExited(0, None)) == ()
    assert pod.send(RankExited(1, None)) == (StartRanks(members(2), 0),)
    assert (pod.state, pod.agent.incarnation) == (AgentState.RUNNING, 2)


def test_abandoned_ranks_are_killed() -> None:
    pod = running()
    pod.send(assign_waiting(2))
    assert pod.agent.next_deadline() == pod.now + ABANDON_SECONDS
    assert pod.send(Tick(), after=ABANDON_SECONDS / 2) == ()
    assert pod.send(Tick(), after=ABANDON_SECONDS) == (KillRanks(),)
    pod.send(RankExited(0, None))
    pod.send(RankExited(1, failure()))
    assert (pod.state, pod.agent.incarnation, pod.agent.failure) == (AgentState.IDLE, 2, None)


def test_resize_gives_full_grace_period() -> None:
    pod = running()
    assert pod.send(assign_resize(2, workers=3)) == (TerminateRanks(),)
    assert pod.agent.next_deadline() == pod.now + CONFIG.stop_seconds
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (StartRanks(members(2, workers=3), 0),)


def test_only_latest_assignment_is_started() -> None:
    pod = running()
    pod.send(assign(2))
    pod.send(assign(3))
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (StartRanks(members(3), 0),)


def test_exits_when_all_ranks_succeed() -> None:
    pod = running()
    assert pod.send(RankExited(1, None)) == ()
    assert pod.send(RankExited(0, None)) == (ExitAgent(0),)
    assert pod.state is AgentState.FINISHED


def test_rank_failure_stops_other_ranks() -> None:
    pod = failed()
    assert pod.agent.failure == failure()
    assert pod.agent.next_deadline() == pod.now + GIVE_UP_SECONDS


def test_restarts_in_same_pod_after_failure() -> None:
    pod = failed()
    assert pod.send(assign_waiting(2)) == ()
    assert (pod.state, pod.agent.failure, pod.agent.next_deadline()) == (AgentState.IDLE, None, None)
    assert pod.send(assign(2)) == (StartRanks(members(2), 0),)


def test_new_incarnation_while_ranks_are_stopping() -> None:
    pod = running()
    pod.send(RankExited(0, failure()))
    assert pod.send(assign(2)) == ()
    assert pod.send(RankExited(1, None)) == (StartRanks(members(2), 0),)


def test_failed_pod_exits_after_timeout() -> None:
    """The timeout includes the grace period, because the operator waits for terminating pods to save."""
    pod = failed()
    assert pod.send(Tick(), after=GIVE_UP_SECONDS - 1) == ()
    assert pod.send(Tick(), after=1) == (ExitAgent(1),)
    assert pod.state is AgentState.FAILED


def test_timeout_pauses_while_disconnected() -> None:
    pod = failed()
    pod.send(ConnectionChanged(False))
    assert (pod.agent.next_deadline(), pod.send(Tick(), after=10 * GIVE_UP_SECONDS)) == (None, ())
    pod.send(ConnectionChanged(True))
    assert pod.agent.next_deadline() == pod.now + GIVE_UP_SECONDS, "the timer restarts at the reconnect"


def test_standalone_exits_after_failure() -> None:
    pod = running(config=replace(CONFIG, standalone=True))
    pod.send(RankExited(0, failure(code=3)))
    assert pod.send(RankExited(1, None)) == (ExitAgent(3),)


def test_reported_failure_skips_sigterm_for_that_rank() -> None:
    pod = running()
    assert pod.send(RankFailed(1, failure(1))) == (TerminateRanks(skip=1),)
    assert pod.state is AgentState.FAILED
    assert pod.send(RankExited(1, failure(1))) == ()
    assert pod.send(RankExited(0, None)) == ()
    assert pod.agent.failure == failure(1)


def test_failure_of_only_rank() -> None:
    pod = AgentSimulator()
    pod.send(assign(1, processes=1))
    assert pod.send(RankExited(0, failure())) == (), "no other rank exists"
    assert pod.state is AgentState.FAILED and pod.agent.next_deadline() is not None


def test_first_failure_is_reported() -> None:
    pod = running()
    pod.send(RankExited(0, failure(0)))
    pod.send(RankExited(1, failure(1)))
    assert pod.agent.failure == failure(0)


def test_root_cause_replaces_secondary_failure() -> None:
    pod = running()
    pod.send(RankExited(0, failure(0, FailureClass.NETWORK)))
    pod.send(RankExited(1, failure(1, FailureClass.OOM)))
    assert pod.agent.failure == failure(1, FailureClass.OOM)


def test_start_failure() -> None:
    pod = AgentSimulator()
    pod.agent, _ = transition(CONFIG, pod.agent, assign(1), pod.now)  # No process is started.
    assert pod.send(RankExited(0, failure(kind=FailureClass.ENTRYPOINT, code=64))) == ()
    assert pod.state is AgentState.FAILED and pod.agent.failure and pod.agent.failure.exit_code == 64


@pytest.mark.parametrize("event", [assign_stop(1), SigtermReceived()])
def test_stop_gives_grace_period_and_exits(event: AgentEvent) -> None:
    pod = running()
    assert pod.send(event) == (TerminateRanks(),)
    assert pod.agent.next_deadline() == pod.now + CONFIG.stop_seconds
    assert pod.send(event) == (), "a second signal would interrupt the checkpoint"
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, failure())) == (ExitAgent(143),), "failures during a stop are ignored"
    assert pod.state is AgentState.STOPPED and pod.agent.failure is None


def test_stop_is_final() -> None:
    pod = running()
    pod.send(SigtermReceived())
    assert pod.send(assign(2)) == ()
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (ExitAgent(143),)
    assert pod.send(assign(3)) == () and pod.send(Tick(), after=999) == ()


def test_ranks_are_killed_after_grace_period() -> None:
    pod = running()
    pod.send(SigtermReceived())
    assert pod.send(Tick(), after=CONFIG.stop_seconds) == (KillRanks(),)
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (ExitAgent(143),)


@pytest.mark.parametrize("event", [assign_stop(1), SigtermReceived()])
def test_idle_agent_stops_immediately(event: AgentEvent) -> None:
    pod = AgentSimulator()
    assert pod.send(event) == (ExitAgent(143),) and pod.state is AgentState.STOPPED


@pytest.mark.parametrize("event", [assign_stop(1), SigtermReceived()])
def test_stopped_pod_keeps_failure(event: AgentEvent) -> None:
    pod = failed()
    assert pod.send(event) == (ExitAgent(1),)
    assert pod.state is AgentState.FAILED and pod.agent.failure == failure()


def test_stop_after_abandon_sends_no_second_sigterm() -> None:
    pod = running()
    pod.send(assign_waiting(2))
    assert pod.send(SigtermReceived()) == ()
    pod.send(RankExited(0, None))
    assert pod.send(RankExited(1, None)) == (ExitAgent(143),)


@given(st.lists(st.tuples(EVENTS, st.sampled_from([0.0, 0.5, 3.0, 61.0])), max_size=40))
def test_invariants_hold_for_any_events(events: list[tuple[AgentEvent, float]]) -> None:
    pod, incarnations, exits = AgentSimulator(), [0], 0
    for event, after in events:
        if not pod.is_possible(event):
            continue
        live_before, incarnation_before = pod.agent.live, pod.agent.incarnation
        for action in pod.send(event, after):
            if isinstance(action, StartRanks):
                assert live_before <= {getattr(event, "local_rank", -1)}, "the old ranks must have exited"
                assert action.members.incarnation > incarnations[-1], "incarnations must increase"
                incarnations.append(action.members.incarnation)
            exits += isinstance(action, ExitAgent)
        agent = pod.agent
        assert agent.incarnation >= incarnation_before and exits <= 1
        if agent.exit_code is not None:
            assert not agent.live and agent.next_deadline() is None
        if agent.state is AgentState.FAILED and agent.exit_code is None:
            assert agent.failure is not None
            assert agent.next_deadline() is not None or agent.live or not agent.connected


@given(st.lists(EVENTS, max_size=20))
def test_agent_always_exits_after_sigterm(events: list[AgentEvent]) -> None:
    pod = AgentSimulator()
    for event in filter(pod.is_possible, events):
        pod.send(event)
    pod.shut_down()


STOP_RANKS = Assigned(Assignment(job_uid="job", incarnation=1, group_rank=0, stop_ranks=True))


def test_stop_request_gives_grace_period_and_keeps_pod() -> None:
    pod = running()
    assert pod.send(STOP_RANKS) == (TerminateRanks(),)
    deadline = pod.now + CONFIG.stop_seconds
    assert pod.send(RankExited(1, failure(1)), after=1) == ()
    assert pod.agent.next_deadline() == deadline
    assert pod.send(RankExited(0, None)) == ()
    assert (pod.state, pod.agent.failure) == (AgentState.IDLE, None)
    assert pod.send(assign_resize(2)) == (StartRanks(members(2), 0),)


@pytest.mark.parametrize("event", [STOP_RANKS, assign_resize(2), assign_stop(1), SigtermReceived()])
def test_orderly_stop_extends_deadline_after_rank_failure(event: AgentEvent) -> None:
    pod = running()
    assert pod.send(RankExited(1, failure(1))) == (TerminateRanks(),)
    assert pod.send(event, after=0.1) == ()
    assert pod.send(Tick(), after=CONFIG.stop_seconds - 1) == ()
    assert pod.send(Tick(), after=2) == (KillRanks(),)


def test_later_assignments_keep_deadline() -> None:
    pod = running()
    pod.send(STOP_RANKS)
    deadline = pod.agent.next_deadline()
    for event in (assign_resize(2), assign(3), assign_resize(4)):
        assert pod.send(event, after=1) == () and pod.agent.next_deadline() == deadline


def test_each_incarnation_gets_its_own_deadline() -> None:
    pod = running()
    for event in (assign_resize(2), RankExited(0, None), RankExited(1, None), RankExited(1, failure(1)), assign(3)):
        pod.send(event)
    assert pod.agent.next_deadline() == pod.now + ABANDON_SECONDS
    pod.send(SigtermReceived())
    assert pod.agent.next_deadline() == pod.now + CONFIG.stop_seconds


@pytest.mark.parametrize(
    ("event", "now"),
    [
        (Tick(), 110),
        *((event, 105) for event in (assign_stop(1), assign(2), ConnectionChanged(False), SigtermReceived(True))),
    ],
)
def test_handover_ends_within_grace_period(event: AgentEvent, now: float) -> None:
    handover = Assignment(job_uid=CONFIG.job_uid, incarnation=1, group_rank=0, handover_seconds=10)
    agent, actions = transition(CONFIG, running().agent, SigtermReceived(may_hand_over=True), 100)
    assert (actions, agent.next_deadline()) == ((), 100.5)
    agent, actions = transition(CONFIG, agent, Assigned(handover), 100.1)
    assert (actions, agent.next_deadline()) == ((), 110)
    agent, actions = transition(CONFIG, agent, event, now)
    assert (actions, agent.next_deadline()) == ((TerminateRanks(),), 100 + CONFIG.stop_seconds)
