"""Drives the agent's pure state machine in tests, and builds the events for it."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import strategies as st

from disttrain_contract.agent_protocol import AgentState, Assignment, Membership
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import REASSIGN_WAIT_SECONDS, Failure
from disttrain_runtime.agent.state_machine import (
    AgentAction,
    AgentConfig,
    AgentEvent,
    AgentSnapshot,
    Assigned,
    ConnectionChanged,
    KillRanks,
    RankExited,
    RankFailed,
    SigtermReceived,
    StartRanks,
    Tick,
    record_live_ranks,
    transition,
)

CONFIG = AgentConfig(job_uid="job", worker_index=0, stop_seconds=27.0)
GIVE_UP_SECONDS = REASSIGN_WAIT_SECONDS + CONFIG.stop_seconds


def members(incarnation: int, workers: int = 2, processes: int = 2) -> Membership:
    return Membership(
        incarnation=incarnation, workers=workers, processes_per_worker=processes, master_addr="m", master_port=29500
    )


def assign_waiting(incarnation: int) -> Assigned:
    """Return an assignment whose group is not complete yet."""
    return Assigned(Assignment(job_uid="job", incarnation=incarnation, group_rank=0))


def assign(incarnation: int, **kwargs: int) -> Assigned:
    return Assigned(Assignment(job_uid="job", incarnation=incarnation, membership=members(incarnation, **kwargs)))


def assign_resize(incarnation: int, **kwargs: int) -> Assigned:
    """Return an assignment for a planned change of the group's size."""
    return Assigned(replace(assign(incarnation, **kwargs).assignment, planned=True))


def assign_stop(incarnation: int) -> Assigned:
    return Assigned(Assignment(job_uid="job", incarnation=incarnation, stop="suspended"))


def failure(rank: int = 0, kind: FailureClass = FailureClass.CODE, code: int = 1) -> Failure:
    return Failure(rank=rank, local_rank=rank, exit_code=code, failure_class=kind, message="no")


class AgentSimulator:
    """Runs the state machine on a simulated clock, and pretends that every rank starts successfully."""

    def __init__(self, config: AgentConfig = CONFIG) -> None:
        self.config = config
        self.agent = AgentSnapshot()
        self.now = 100.0
        self.killed = False
        """Whether all ranks have been sent SIGKILL."""

    def send(self, event: AgentEvent, after: float = 0.0) -> tuple[AgentAction, ...]:
        """Advance the clock by `after` seconds, apply the event and return the actions."""
        self.now += after
        self.agent, actions = transition(self.config, self.agent, event, self.now)
        for action in actions:
            if isinstance(action, StartRanks):
                self.agent = record_live_ranks(self.agent, frozenset(range(action.members.processes_per_worker)))
                self.killed = False
            self.killed |= action == KillRanks()
        return actions

    def is_possible(self, event: AgentEvent) -> bool:
        """Return whether the event can happen: only a live rank can report or exit."""
        return not isinstance(event, RankExited | RankFailed) or event.local_rank in self.agent.live

    def shut_down(self) -> None:
        """Send SIGTERM and assert that the agent eventually exits, given that ranks die when they are killed."""
        self.send(SigtermReceived())
        for _ in range(9):
            if self.agent.exit_code is not None:
                return
            next_deadline = self.agent.next_deadline()
            assert next_deadline is not None, "the agent waits without a timer"
            self.send(Tick(), after=max(0.0, next_deadline - self.now))
            if self.killed:
                for rank in sorted(self.agent.live):
                    self.send(RankExited(rank, None))
        raise AssertionError("the agent did not exit")

    @property
    def state(self) -> AgentState:
        return self.agent.state


EVENTS = st.one_of(
    st.builds(assign, st.integers(0, 4), workers=st.integers(0, 3)),
    st.builds(assign_waiting, st.integers(0, 4)),
    st.builds(assign_stop, st.integers(0, 4)),
    st.sampled_from([SigtermReceived(), Tick(), Tick(), Tick(), ConnectionChanged(False), ConnectionChanged(True)]),
    st.builds(RankFailed, st.integers(0, 1), st.builds(failure, st.integers(0, 1))),
    st.builds(RankExited, st.integers(0, 1), st.none() | st.builds(failure, st.integers(0, 1))),
)
