"""What the agent does next, as a function of what it knows. Pure: no clock, no process, no socket.

`decide(rules, agent, event, now)` returns the agent after an event and the actions that follow from it. Assignments
are levels: one that is old, doubled or of another job changes nothing, and no incarnation is started twice.

Ranks of a task (`Rules.regroups`) outlive their group: they hold their state and are told their place in the next one.
Ranks of a program that is not ours know nothing of that: they are ended, and started anew.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto

from disttrain_contract.drill import DrillRequest
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    REASSIGN_WAIT_SECONDS,
    SECONDARY_FAILURE_DELAY_SECONDS,
    AgentState,
    Assignment,
    Failure,
    Membership,
)

ABANDON_SECONDS = 2.0
"""From SIGTERM to SIGKILL for ranks whose group is broken, or whose state others hold: a checkpoint that is almost there may land."""
UNDEAD_SECONDS = 30.0
"""From SIGKILL until a failing rank, and with it the pod, is given up that is still there: the kernel waits for a disk or a GPU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """What stays the same for the life of the pod."""

    job_uid: str
    worker_index: int
    stop_seconds: float
    """From SIGTERM to SIGKILL for ranks that are told to stop: time to checkpoint."""
    alone: bool = False
    """No operator: nobody will ever send another incarnation."""
    task: bool = False
    """The ranks are ours, and can hold."""

    @property
    def regroups(self) -> bool:
        """A broken group is no reason to end its ranks."""
        return self.task and not self.alone


class Ending(Enum):
    """Why live ranks are being stopped."""

    ABANDON = auto()
    """A newer incarnation exists, or will exist once a terminating pod is gone."""
    FAILURE = auto()
    """A local rank failed, so its group is broken."""
    STOP = auto()
    """The pod must go: SIGTERM, or the operator says so. Nothing undoes this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Agent:
    """All that decisions depend on."""

    state: AgentState = AgentState.IDLE
    incarnation: int = 0
    wanted: Assignment | None = None
    """The newest assignment that was accepted."""
    started: int = 0
    """The newest incarnation whose ranks were started."""
    live: frozenset[int] = frozenset()
    """Local ranks that have a process."""
    failing: frozenset[int] = frozenset()
    """Those of them that have said that they cannot go on: they end by themselves, and belong to no further group."""
    ending: Ending | None = None
    graceful: bool = False
    """The ranks that are being stopped have been given the full grace period."""
    kill_at: float | None = None
    killed: bool = False
    """Those whose time that was have been."""
    connected: bool = True
    """Whether an operator can be heard. Before the first stream there is nothing that could wait for one."""
    give_up_at: float | None = None
    """When a pod that has failed stops waiting for a newer incarnation."""
    failure: Failure | None = None
    failed_at: float = 0.0
    spoken: frozenset[int] = frozenset()
    """Local ranks that have said that something is wrong with their group, or with them."""
    tell_at: float | None = None
    """When the failure is told. Set while only victims have spoken and a rank beside them has not: it may be the one that
    dies, and who is killed closes its connections a moment before anybody can see that it is dead."""
    leaving: int | None = None
    """The exit code, once it is decided."""

    @property
    def told_state(self) -> AgentState:
        """The state that the operator hears of."""
        return self.state if self.tell_at is None else AgentState.RUNNING

    def wake_at(self) -> float | None:
        """When a `Tick` is due although nothing happens."""
        return min((t for t in (self.kill_at, self.give_up_at, self.tell_at) if t is not None), default=None)


@dataclass(frozen=True, slots=True)
class Assigned:
    """The operator spoke."""

    assignment: Assignment


@dataclass(frozen=True, slots=True)
class RankFailed:
    """A rank says that it failed; its process is still there."""

    local_rank: int
    failure: Failure


@dataclass(frozen=True, slots=True)
class RankHolds:
    """A rank's group is broken. It waits for the next one."""

    local_rank: int
    failure: Failure


@dataclass(frozen=True, slots=True)
class RankEnded:
    """A rank's process is gone. `failure` is None when it ended well, or of nothing but our own signal."""

    local_rank: int
    failure: Failure | None


@dataclass(frozen=True, slots=True)
class StreamChanged:
    """The stream to the operator has come about, or has ended."""

    connected: bool


@dataclass(frozen=True, slots=True)
class Terminated:
    """The agent got SIGTERM."""


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


Event = Assigned | RankFailed | RankHolds | RankEnded | StreamChanged | Terminated | Tick


@dataclass(frozen=True, slots=True)
class Start:
    """Bring the ranks of this membership about: tell those that live their new place, start the others."""

    members: Membership
    group_rank: int


@dataclass(frozen=True, slots=True)
class Hold:
    """Tell the live ranks that their group is over: its connections are cut at once, so that every peer notices."""

    incarnation: int


@dataclass(frozen=True, slots=True)
class Terminate:
    """SIGTERM to every live rank, but not to one that is already ending by itself."""

    spare: int | None = None


@dataclass(frozen=True, slots=True)
class Kill:
    """SIGKILL to these local ranks, or to every live one."""

    only: frozenset[int] | None = None


@dataclass(frozen=True, slots=True)
class Leave:
    """Report, write the termination message, exit."""

    code: int


@dataclass(frozen=True, slots=True)
class Break:
    """Make a fault in this pod: the job has planned it."""

    drill: DrillRequest


Action = Start | Hold | Terminate | Kill | Leave | Break
Step = tuple[Agent, tuple[Action, ...]]


def decide(rules: Rules, agent: Agent, event: Event, now: float) -> Step:
    """The agent after the event, and what to do."""
    if agent.leaving is not None:
        return agent, ()
    agent, actions = _decide(rules, agent, event, now)
    return replace(agent, tell_at=_tell_at(agent, now), give_up_at=_give_up_at(rules, agent, now)), actions


def _decide(rules: Rules, agent: Agent, event: Event, now: float) -> Step:
    match event:
        case Assigned(assignment):
            return _assigned(rules, agent, assignment, now)
        case RankFailed(local_rank, failure):
            return _failing(rules, _having_heard(agent, local_rank), local_rank, failure, now)
        case RankHolds(local_rank, failure):
            return _failed(rules, _having_heard(agent, local_rank), failure, now)
        case RankEnded(local_rank, ended):
            return _ended(rules, agent, local_rank, ended, now)
        case StreamChanged(connected):
            return replace(agent, connected=connected), ()
        case Terminated():
            return _stop(rules, agent, now)
        case Tick():
            return _tick(rules, agent, now)


def _having_heard(agent: Agent, local_rank: int) -> Agent:
    return replace(agent, spoken=agent.spoken | {local_rank})


def _tell_at(agent: Agent, now: float) -> float | None:
    if agent.state is not AgentState.FAILED or not _is_victim(agent.failure) or agent.leaving is not None:
        return None
    due = agent.failed_at + SECONDARY_FAILURE_DELAY_SECONDS
    return due if agent.live - agent.spoken and now < due else None


def _give_up_at(rules: Rules, agent: Agent, now: float) -> float | None:
    """An operator that is away can call nobody: that time does not count. Nor does it call while a pod of the group still saves on its way out."""
    waits = agent.state is AgentState.FAILED and agent.ending is None and agent.leaving is None
    if not waits or not agent.connected:
        return None
    return agent.give_up_at if agent.give_up_at is not None else now + REASSIGN_WAIT_SECONDS + rules.stop_seconds


def _is_victim(failure: Failure | None) -> bool:
    return failure is not None and failure.failure_class is FailureClass.NETWORK


def started(agent: Agent, local_ranks: frozenset[int]) -> Agent:
    """The agent once the ranks of a `Start` have processes."""
    return replace(agent, live=local_ranks)


def _assigned(rules: Rules, agent: Agent, new: Assignment, now: float) -> Step:
    if new.job_uid != rules.job_uid or new == agent.wanted:
        return agent, ()
    if agent.wanted is not None and new.incarnation < agent.wanted.incarnation:
        return agent, ()
    if new.membership is not None and new.membership.incarnation != new.incarnation:
        return agent, ()  # not made by one pass over one job
    agent, told = replace(agent, wanted=new), agent.wanted
    if new.stop is not None:
        return _stop(rules, agent, now)
    if new.stop_ranks and new.incarnation == agent.incarnation:
        return _end_gracefully(rules, agent, Ending.ABANDON, now) if agent.live else (agent, ())
    agent, actions = _pursue(rules, agent, now)
    return agent, (*actions, *_planned(agent, new, told))


def _planned(agent: Agent, new: Assignment, told: Assignment | None) -> tuple[Action, ...]:
    """A drill is for ranks that train in its incarnation, and happens once."""
    drill, again = new.drill, told is not None and (told.incarnation, told.drill) == (new.incarnation, new.drill)
    trains = agent.state is AgentState.RUNNING and agent.started == new.incarnation
    return (Break(drill),) if drill is not None and trains and not again else ()


def _pursue(rules: Rules, agent: Agent, now: float) -> Step:
    """Towards the wanted incarnation: end or hold what is older, then start what is there to start."""
    wanted = agent.wanted
    if wanted is None or agent.ending is Ending.STOP:
        return agent, ()
    members, position = wanted.membership, _position(rules, wanted)
    hold: tuple[Action, ...] = ()
    if wanted.incarnation > agent.incarnation:
        # Also a standby from now on: what it holds would be old by the time that it has a place again.
        left_out = position >= members.workers if members is not None else wanted.group_rank is None
        if agent.live and (left_out or agent.ending is not None or not rules.regroups):
            if wanted.planned and not rules.task:  # a command loses whatever it does not save now
                return _end_gracefully(rules, agent, Ending.ABANDON, now)
            return _end(agent, Ending.ABANDON, now + ABANDON_SECONDS)
        hold = (Hold(wanted.incarnation),) if agent.live else ()
        agent = replace(
            agent, state=AgentState.IDLE, incarnation=wanted.incarnation, failure=None, spoken=frozenset(), ending=None
        )
    if agent.failing:
        return agent, hold  # their places are free when they are gone
    if members is None or wanted.incarnation <= agent.started or position >= members.workers:
        return agent, hold
    return replace(agent, state=AgentState.RUNNING, started=wanted.incarnation), (*hold, Start(members, position))


def _position(rules: Rules, wanted: Assignment) -> int:
    return wanted.group_rank if wanted.group_rank is not None else rules.worker_index


def _stop(rules: Rules, agent: Agent, now: float) -> Step:
    if agent.live:
        return _end_gracefully(rules, agent, Ending.STOP, now)
    return _leave(agent)


def _end_gracefully(rules: Rules, agent: Agent, why: Ending, now: float) -> Step:
    """Stop the ranks with the full grace period, which is granted once.

    A shorter deadline is extended: a rank often fails on a peer's exit just before the agent learns that the stop is
    orderly, and another rank of the pod may be saving.
    """
    deadline = now + rules.stop_seconds
    agent, actions = _end(agent, why, deadline)
    if not agent.graceful and not agent.killed:
        agent = replace(agent, graceful=True, kill_at=max(deadline, agent.kill_at or deadline))
    return agent, actions


def _end(agent: Agent, why: Ending, kill_at: float, spare: int | None = None) -> Step:
    """Ranks are signalled once: a second SIGTERM could cut short what the first one asked for."""
    if agent.ending is None:
        return replace(agent, ending=why, kill_at=kill_at, killed=False), (Terminate(spare),)
    return (agent if agent.ending is Ending.STOP else replace(agent, ending=why)), ()


def _failing(rules: Rules, agent: Agent, local_rank: int, failure: Failure, now: float) -> Step:
    """It ends by itself, and is given the time for it once."""
    if not rules.regroups:
        return _failed(rules, agent, failure, now, spare=local_rank)
    agent, actions = _failed(rules, agent, failure, now)
    if agent.ending is None:
        late = agent.killed and local_rank not in agent.failing  # it gets its own time, and its own signal
        kill_at = now + ABANDON_SECONDS if late or agent.kill_at is None else agent.kill_at
        failing, killed = agent.failing | {local_rank}, agent.killed and not late
        agent = replace(agent, failing=failing, kill_at=kill_at, killed=killed)
    return agent, actions


def _failed(rules: Rules, agent: Agent, failure: Failure, now: float, spare: int | None = None) -> Step:
    if agent.ending is None and agent.state is AgentState.RUNNING:
        agent = replace(agent, state=AgentState.FAILED, failure=failure, failed_at=now)
        if rules.regroups:
            return agent, ()
        return _end(agent, Ending.FAILURE, now + ABANDON_SECONDS, spare)
    still = agent.ending is Ending.FAILURE or (rules.regroups and agent.state is AgentState.FAILED)
    if still and _is_victim(agent.failure) and not _is_victim(failure):
        return replace(agent, failure=failure), ()  # the first one only noticed that this one was dying
    return agent, ()


def _ended(rules: Rules, agent: Agent, local_rank: int, failure: Failure | None, now: float) -> Step:
    gone = frozenset({local_rank})
    agent = replace(agent, live=agent.live - gone, failing=agent.failing - gone)
    if not agent.failing and agent.ending is None:
        agent = replace(agent, kill_at=None, killed=False)
    actions: tuple[Action, ...] = ()
    if failure is not None:
        agent, actions = _failed(rules, agent, failure, now)
    if agent.live:
        agent, more = _pursue(rules, agent, now) if rules.regroups else (agent, ())
        return agent, actions + more
    agent, more = _all_gone(rules, agent, now)
    return agent, tuple(a for a in actions if not isinstance(a, Terminate)) + more


def _all_gone(rules: Rules, agent: Agent, now: float) -> Step:
    agent = replace(agent, kill_at=None, killed=False, graceful=False)
    match agent.ending:
        case None if agent.state is AgentState.RUNNING:
            return _leave(replace(agent, state=AgentState.FINISHED))
        case None:
            return _pursue(rules, agent, now)
        case Ending.FAILURE if not rules.alone:
            return replace(agent, ending=None), ()
        case Ending.ABANDON:
            state = AgentState.IDLE if agent.state is AgentState.RUNNING else agent.state
            return _pursue(rules, replace(agent, state=state, ending=None), now)
        case _:
            return _leave(agent)


def _tick(rules: Rules, agent: Agent, now: float) -> Step:
    if agent.kill_at is not None and now >= agent.kill_at:
        if not agent.killed:
            only = agent.failing if agent.ending is None else None
            return replace(agent, kill_at=now + UNDEAD_SECONDS, killed=True), (Kill(only),)
        if agent.ending is not None:
            return _leave(replace(agent, live=frozenset()))
        others = replace(agent, live=agent.live - agent.failing, failing=frozenset())
        return _stop(rules, others, now)  # they may save
    if agent.give_up_at is not None and now >= agent.give_up_at:
        return _stop(rules, agent, now)
    return agent, ()


def _leave(agent: Agent) -> Step:
    """A failure outlives a stop: the pod's last word is what went wrong."""
    if agent.state is AgentState.FINISHED:
        code = int(ExitCode.DONE)
    elif agent.failure is not None:
        code = agent.failure.exit_code
    else:
        agent, code = replace(agent, state=AgentState.STOPPED), int(ExitCode.STOPPED)
    return replace(agent, leaving=code, kill_at=None), (Leave(code),)
