"""The agent's state machine. It is pure: it uses no clock, process or socket.

`App` passes every event to `transition` and performs the actions that it returns. Assignments are level-triggered: one
that is stale, repeated or meant for another job changes nothing, and no incarnation is started twice.

What happens when a process group fails depends on the mode that each rank has reported. Ranks that can leave their
state in memory keep running if the operator has decided that the next group joins survivors. When that group is
complete, they exit and all ranks are started again. All other ranks are stopped at once. Those that have the state of a
completed step first get the time to save it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import SECONDARY_CLASSES, FailureClass
from disttrain_contract.messages import (
    REASSIGN_WAIT_SECONDS,
    SECONDARY_FAILURE_DELAY_SECONDS,
    AgentState,
    Assignment,
    Failure,
    Membership,
)

ABANDON_SECONDS = 2.0
"""The time from SIGTERM to SIGKILL for ranks whose group has failed, or whose state other ranks also have.

It lets a nearly finished checkpoint complete.
"""
LEAVE_SECONDS = 120.0
"""How long the next group waits for a survivor that still computes, as in a long step or a callback."""
HANDOVER_REPLY_SECONDS = 0.5
"""How long SIGTERM is held back if the operator neither announces a replacement nor tells the pod to stop."""
MIN_SAVE_BYTES_PER_SECOND = 100_000
"""A save that is slower than this makes no progress."""
FLUSH_BYTES_PER_SECOND = 20_000_000
MAX_FLUSH_SECONDS = 600.0
"""An fsync shows no progress, so a save gets the time in which a slow disk stores what was written, up to this."""
UNKILLABLE_SECONDS = 30.0
"""How long the pod waits after SIGKILL for a rank that is blocked in the kernel, on a disk or a GPU, before it exits.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig:
    """The inputs of the state machine that are constant for the life of the pod."""

    job_uid: str
    worker_index: int
    stop_seconds: float
    """The time from SIGTERM to SIGKILL in an orderly stop, in which the ranks may save a checkpoint."""
    standalone: bool = False
    """There is no operator, so there will be no further incarnation."""
    needs_files: bool = False
    """The job has no volume, so the ranks of each incarnation start only after `FilesReady`."""


class StopReason(Enum):
    """Why the running ranks are being stopped."""

    ABANDON = auto()
    """A newer incarnation exists, or will exist once a terminating pod is gone."""
    FAILURE = auto()
    """A local rank has failed, and with it the process group."""
    STOP = auto()
    """The pod must exit, after SIGTERM or at the operator's request. This cannot be undone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentSnapshot:
    """The complete state of the state machine. Times are readings of the event loop's clock, in seconds."""

    state: AgentState = AgentState.IDLE
    incarnation: int = 0
    assignment: Assignment | None = None
    """The latest accepted assignment."""
    started_incarnation: int = 0
    """The latest incarnation whose ranks were started."""
    files_incarnation: int = 0
    """The latest incarnation whose files the pod has."""
    live: frozenset[int] = frozenset()
    """Local ranks that have a process."""
    failing: frozenset[int] = frozenset()
    """Live ranks that have reported a failure. They exit by themselves."""
    can_save: frozenset[int] = frozenset()
    """Live ranks in mode Memory or SurvivorCheckpoint."""
    can_wait: frozenset[int] = frozenset()
    """Those of `can_save` that outlive a failed process group, and exit when the next one is complete."""
    kept: frozenset[int] = frozenset()
    """Live ranks that were started in an earlier incarnation."""
    stop_reason: StopReason | None = None
    graceful: bool = False
    """The ranks that are being stopped have been given the full grace period."""
    sigterm_at: float | None = None
    """When a SIGTERM arrived that was held back. The grace period counts from then."""
    kill_at: float | None = None
    killed: bool = False
    """SIGKILL has been sent, because `kill_at` has passed."""
    connected: bool = True
    """Whether the operator is connected. It starts as True, because nothing can fail before the first connection."""
    give_up_at: float | None = None
    """When a failed pod stops waiting for a newer incarnation."""
    failure: Failure | None = None
    failed_at: float = 0.0
    reported: frozenset[int] = frozenset()
    """Local ranks that have reported their own failure or that of their group."""
    report_failure_at: float | None = None
    """When a delayed failure is reported to the operator.

    It is set while the only known failure is a lost peer and another local rank has reported nothing. That rank may be
    the root cause: a killed process closes its connections shortly before its death becomes visible.
    """
    exit_code: int | None = None
    """The agent's exit code, once it has decided to exit."""

    @property
    def reported_state(self) -> AgentState:
        """The state to report to the operator, which stays RUNNING while a failure is delayed."""
        return self.state if self.report_failure_at is None else AgentState.RUNNING

    @property
    def is_standby(self) -> bool:
        """Whether the pod has no ranks, and its assignment neither makes it a member nor tells it to stop."""
        assignment = self.assignment
        if assignment is None or self.live:
            return False
        return assignment.membership is None and assignment.group_rank is None and assignment.stop is None

    @property
    def survivors(self) -> frozenset[int]:
        """The local ranks that would keep running if the next group joined survivors."""
        return self.can_wait - self.failing if self.stop_reason is None else frozenset()

    @property
    def ranks_with_state(self) -> frozenset[int]:
        """The local ranks that may write a checkpoint without their group."""
        return self.can_save - self.failing

    @property
    def hold_until(self) -> float | None:
        """When the ranks get the SIGTERM that is being held back, or None if there is none."""
        if self.sigterm_at is None or self.stop_reason is StopReason.STOP or self.exit_code is not None:
            return None
        return self.sigterm_at + max(HANDOVER_REPLY_SECONDS, self.assignment.handover_seconds if self.assignment else 0)

    def next_deadline(self) -> float | None:
        """Return the time at which the next `Tick` is due, or None if no timer is running."""
        deadlines = (self.kill_at, self.give_up_at, self.report_failure_at, self.hold_until)
        return min((t for t in deadlines if t is not None), default=None)


@dataclass(frozen=True, slots=True)
class Assigned:
    """The operator has sent an assignment."""

    assignment: Assignment


@dataclass(frozen=True, slots=True)
class RankFailed:
    """A rank has reported a failure. Its process still exists."""

    local_rank: int
    failure: Failure


@dataclass(frozen=True, slots=True)
class RankGroupAborted:
    """A rank has left its failed process group and waits for the next one."""

    local_rank: int
    failure: Failure


@dataclass(frozen=True, slots=True)
class RankModeChanged:
    """A rank has changed what it would do after a failure. See the attributes of `AgentSnapshot`."""

    local_rank: int
    can_wait: bool
    can_save: bool = False


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank's process has exited. `failure` is None if it succeeded or only obeyed the agent's signal."""

    local_rank: int
    failure: Failure | None


@dataclass(frozen=True, slots=True)
class ConnectionChanged:
    """The connection to the operator has opened or closed."""

    connected: bool


@dataclass(frozen=True, slots=True)
class SigtermReceived:
    """The agent has received SIGTERM or SIGINT."""

    may_hand_over: bool = False
    """Whether the operator could let this program train until a replacement is ready."""


@dataclass(frozen=True, slots=True)
class Tick:
    """A timer has expired."""

    saved_bytes: int = 0
    """What a saving rank has read and written since SIGTERM or the previous tick."""


@dataclass(frozen=True, slots=True)
class FilesReady:
    """A pod without a volume has the files with which an incarnation starts."""

    incarnation: int


_RankEvent = RankFailed | RankGroupAborted | RankModeChanged | RankExited
AgentEvent = Assigned | _RankEvent | ConnectionChanged | SigtermReceived | Tick | FilesReady


@dataclass(frozen=True, slots=True)
class StartRanks:
    """Start all ranks of the pod in this group. No rank is running."""

    members: Membership
    group_rank: int


@dataclass(frozen=True, slots=True)
class AbortGroup:
    """Tell the running ranks to abort their group. They close its connections at once, so that every peer notices."""

    incarnation: int
    must_restart: bool = False
    restores_memory: bool = False


@dataclass(frozen=True, slots=True)
class TerminateRanks:
    """Send SIGTERM to every rank except the local rank `skip`, which is already exiting."""

    skip: int | None = None


@dataclass(frozen=True, slots=True)
class KillRanks:
    """Send SIGKILL to the local ranks in `only`, or to all ranks if it is None."""

    only: frozenset[int] | None = None


@dataclass(frozen=True, slots=True)
class ExitAgent:
    """Send the final report, write the termination message and exit."""

    code: int


AgentAction = StartRanks | AbortGroup | TerminateRanks | KillRanks | ExitAgent
Transition = tuple[AgentSnapshot, tuple[AgentAction, ...]]


def transition(config: AgentConfig, agent: AgentSnapshot, event: AgentEvent, now: float) -> Transition:
    """Apply an event, and return the new state and the actions to perform, in order."""
    if agent.exit_code is not None:
        return agent, ()
    agent, actions = _dispatch(config, agent, event, now)
    if agent.hold_until is not None and (now >= agent.hold_until or not _can_keep_training(agent)):
        agent, stop = _shut_down(config, agent, now)
        actions += stop
    agent = _shorten_deadline(agent, now)
    report_at = _compute_report_time(agent, now)
    give_up_at = _compute_give_up_time(config, agent, now)
    return replace(agent, report_failure_at=report_at, give_up_at=give_up_at), actions


def _dispatch(config: AgentConfig, agent: AgentSnapshot, event: AgentEvent, now: float) -> Transition:
    match event:
        case Assigned(assignment):
            return _on_assignment(config, agent, assignment, now)
        case RankFailed(local_rank, failure):
            return _on_rank_failed(config, _mark_reported(agent, local_rank), local_rank, failure, now)
        case RankGroupAborted(local_rank, failure):
            return _record_failure(config, _mark_reported(agent, local_rank), failure, now)
        case RankModeChanged():
            return _on_rank_mode_changed(agent, event), ()
        case RankExited(local_rank, exit_failure):
            return _on_rank_exited(config, agent, local_rank, exit_failure, now)
        case ConnectionChanged(connected):
            return replace(agent, connected=connected), ()
        case SigtermReceived(may_hand_over):
            holds = may_hand_over and agent.sigterm_at is None and _can_keep_training(agent)
            return (replace(agent, sigterm_at=now), ()) if holds else _shut_down(config, agent, now)
        case FilesReady(incarnation):
            return _reconcile(config, replace(agent, files_incarnation=incarnation), now)
        case Tick(saved_bytes):
            return _on_tick(config, _extend_deadline(config, agent, saved_bytes, now), now)


def _can_keep_training(agent: AgentSnapshot) -> bool:
    return agent.connected and agent.state is AgentState.RUNNING and agent.stop_reason is None and bool(agent.live)


def _on_rank_mode_changed(agent: AgentSnapshot, event: RankModeChanged) -> AgentSnapshot:
    rank = agent.live & {event.local_rank}
    return replace(
        agent,
        can_wait=agent.can_wait | rank if event.can_wait else agent.can_wait - rank,
        can_save=agent.can_save | rank if event.can_save or event.can_wait else agent.can_save - rank,
    )


def _extend_deadline(config: AgentConfig, agent: AgentSnapshot, saved_bytes: int, now: float) -> AgentSnapshot:
    """Give more time to a save that makes progress. The grace period binds only a pod that must exit."""
    is_saving = saved_bytes > MIN_SAVE_BYTES_PER_SECOND * config.stop_seconds
    is_awaited = agent.stop_reason is StopReason.ABANDON and (agent.graceful or agent.ranks_with_state)
    if agent.killed or not is_saving or not is_awaited:
        return agent
    flush_seconds = min(saved_bytes / FLUSH_BYTES_PER_SECOND, MAX_FLUSH_SECONDS)
    return replace(agent, kill_at=now + config.stop_seconds + flush_seconds)


def _shorten_deadline(agent: AgentSnapshot, now: float) -> AgentSnapshot:
    """End the time for a survivor's checkpoint once no rank is left that could write one."""
    if agent.kill_at is None or agent.graceful or agent.killed or agent.ranks_with_state:
        return agent
    return replace(agent, kill_at=min(agent.kill_at, now + ABANDON_SECONDS))


def _awaits_decision(config: AgentConfig, agent: AgentSnapshot) -> bool:
    """Return whether the ranks keep running when their process group fails, until the operator has decided."""
    return not config.standalone and bool(agent.can_save)


def _mark_reported(agent: AgentSnapshot, local_rank: int) -> AgentSnapshot:
    return replace(agent, reported=agent.reported | {local_rank})


def _compute_report_time(agent: AgentSnapshot, now: float) -> float | None:
    if agent.state is not AgentState.FAILED or not _is_secondary(agent.failure) or agent.exit_code is not None:
        return None
    due = agent.failed_at + SECONDARY_FAILURE_DELAY_SECONDS
    return due if agent.live - agent.reported and now < due else None


def _compute_give_up_time(config: AgentConfig, agent: AgentSnapshot, now: float) -> float | None:
    """Return when a failed pod stops waiting for a new incarnation.

    The timer runs only while the operator is connected. It includes the grace period, because the operator waits for
    terminating pods of the group to finish saving.
    """
    is_waiting = agent.state is AgentState.FAILED and agent.stop_reason is None and agent.exit_code is None
    if not is_waiting or not agent.connected:
        return None
    return agent.give_up_at if agent.give_up_at is not None else now + REASSIGN_WAIT_SECONDS + config.stop_seconds


def _is_secondary(failure: Failure | None) -> bool:
    """Return whether the failure only follows from the loss of a peer."""
    return failure is not None and failure.failure_class in SECONDARY_CLASSES


def _explains(failure: Failure, earlier: Failure | None) -> bool:
    """Return whether a failure is more likely to be the root cause than one that was reported before it."""
    if earlier is not None and earlier.failure_class is FailureClass.NETWORK:
        return failure.failure_class is not FailureClass.NETWORK
    return _is_secondary(earlier) and not _is_secondary(failure)


def record_live_ranks(agent: AgentSnapshot, local_ranks: frozenset[int]) -> AgentSnapshot:
    """Record that new ranks have started, or that a command and the ranks of its launcher have changed places."""
    return replace(agent, live=local_ranks, can_wait=frozenset(), can_save=frozenset(), kept=frozenset())


def _on_assignment(config: AgentConfig, agent: AgentSnapshot, new: Assignment, now: float) -> Transition:
    if new.job_uid != config.job_uid or new == agent.assignment:
        return agent, ()
    if agent.assignment is not None and new.incarnation < agent.assignment.incarnation:
        return agent, ()
    if new.membership is not None and new.membership.incarnation != new.incarnation:
        return agent, ()  # The assignment is inconsistent.
    agent = replace(agent, assignment=new)
    if new.stop is not None or (agent.hold_until is not None and new.incarnation != agent.incarnation):
        return _shut_down(config, agent, now)
    if new.stop_ranks and new.incarnation == agent.incarnation:
        return _stop_ranks_gracefully(config, agent, StopReason.ABANDON, now) if agent.live else (agent, ())
    return _reconcile(config, agent, now)


def _reconcile(config: AgentConfig, agent: AgentSnapshot, now: float) -> Transition:
    """Move toward the assigned incarnation: stop or abort an older group, then start the new one if possible."""
    assignment = agent.assignment
    if assignment is None or agent.stop_reason is StopReason.STOP:
        return agent, ()
    members = assignment.membership
    group_rank = get_group_rank(config, assignment)
    abort: tuple[AgentAction, ...] = ()
    if assignment.incarnation > agent.incarnation:
        # A pod that becomes a standby stops its ranks too, because their state would be stale when it rejoins.
        must_leave = is_excluded(config, assignment)
        joins_survivors = assignment.joins_survivors
        keeps_ranks = joins_survivors and _awaits_decision(config, agent)
        if agent.live and (must_leave or agent.stop_reason is not None or not keeps_ranks):
            if assignment.planned and not joins_survivors:  # The ranks lose whatever they do not save now.
                return _stop_ranks_gracefully(config, agent, StopReason.ABANDON, now)
            if agent.ranks_with_state and agent.stop_reason is None and not joins_survivors:
                # A signal handler cannot run in a rank that waits in a collective, so the group is aborted too.
                agent, actions = _stop_ranks(agent, StopReason.ABANDON, now + config.stop_seconds)
                return agent, (AbortGroup(assignment.incarnation, must_restart=True), *actions)
            return _stop_ranks(agent, StopReason.ABANDON, now + ABANDON_SECONDS)
        if assignment.replaces_failed_rank and agent.failure is not None:
            agent = replace(agent, can_wait=agent.can_wait - {agent.failure.local_rank})
        abort = (AbortGroup(assignment.incarnation),) if agent.live else ()
        agent = replace(
            agent,
            state=AgentState.IDLE,
            incarnation=assignment.incarnation,
            failure=None,
            reported=frozenset(),
            stop_reason=None,
            kept=agent.survivors,
        )
    unable = agent.live - agent.can_wait - agent.failing if agent.stop_reason is None else frozenset()
    if agent.incarnation > agent.started_incarnation and unable:
        # These ranks are broken or outside their training loop, so they have no state to leave.
        agent = replace(agent, failing=agent.failing | unable, kept=agent.kept - unable)
        agent = replace(agent, kill_at=now + UNKILLABLE_SECONDS, killed=True)
        return agent, (*abort, KillRanks(agent.failing))
    if agent.failing or (agent.live and agent.stop_reason is not None):
        return agent, abort  # These ranks must exit before they can be replaced.
    if members is None or assignment.incarnation <= agent.started_incarnation or group_rank >= members.workers:
        return agent, abort
    agent, actions = _start_ranks(config, agent, members, group_rank, now)
    return agent, (*abort, *actions)


def _start_ranks(
    config: AgentConfig, agent: AgentSnapshot, members: Membership, group_rank: int, now: float
) -> Transition:
    """Start the ranks of the group, once the survivors have left their state and exited."""
    if not agent.live:
        if config.needs_files and agent.files_incarnation < members.incarnation:
            return agent, ()
        agent = replace(agent, state=AgentState.RUNNING, started_incarnation=members.incarnation)
        return agent, (StartRanks(members, group_rank),)
    # SIGTERM would make the ranks write a checkpoint. After an OOM kill they must, because the memory is cleared.
    kill_at = now + max(LEAVE_SECONDS, config.stop_seconds)
    agent = replace(agent, stop_reason=StopReason.ABANDON, kill_at=kill_at, killed=False)
    return agent, (AbortGroup(members.incarnation, must_restart=True, restores_memory=not members.was_oom_killed),)


def is_excluded(config: AgentConfig, assignment: Assignment) -> bool:
    """Return whether the pod has no place in the assigned group."""
    members = assignment.membership
    return assignment.group_rank is None if members is None else get_group_rank(config, assignment) >= members.workers


def get_group_rank(config: AgentConfig, assignment: Assignment) -> int:
    """Return the pod's position in the assigned group, which is beyond its end for a standby."""
    return assignment.group_rank if assignment.group_rank is not None else config.worker_index


def _shut_down(config: AgentConfig, agent: AgentSnapshot, now: float) -> Transition:
    if agent.live:
        return _stop_ranks_gracefully(config, agent, StopReason.STOP, now)
    return _exit(agent)


def _stop_ranks_gracefully(config: AgentConfig, agent: AgentSnapshot, reason: StopReason, now: float) -> Transition:
    """Stop the ranks with the full grace period, which is granted once.

    A shorter deadline is extended: a rank often fails on a peer's exit just before the agent learns that the stop is
    orderly, and another rank of the pod may be saving.
    """
    deadline = (now if agent.sigterm_at is None else agent.sigterm_at) + config.stop_seconds
    agent, actions = _stop_ranks(agent, reason, deadline)
    if not agent.graceful and not agent.killed:
        agent = replace(agent, graceful=True, kill_at=max(deadline, agent.kill_at or deadline))
    return agent, actions


def _stop_ranks(agent: AgentSnapshot, reason: StopReason, kill_at: float, skip: int | None = None) -> Transition:
    """Start stopping the ranks. SIGTERM is sent only once, because a second one could interrupt a checkpoint."""
    if agent.stop_reason is None:
        return replace(agent, stop_reason=reason, kill_at=kill_at, killed=False), (TerminateRanks(skip),)
    return (agent if agent.stop_reason is StopReason.STOP else replace(agent, stop_reason=reason)), ()


def _on_rank_failed(
    config: AgentConfig, agent: AgentSnapshot, local_rank: int, failure: Failure, now: float
) -> Transition:
    """Handle a failure that a rank has reported, and set a deadline for that rank to exit by itself."""
    if not _awaits_decision(config, agent):
        return _record_failure(config, agent, failure, now, skip=local_rank)
    agent, actions = _record_failure(config, agent, failure, now)
    if agent.stop_reason is None:
        # A rank that fails after the SIGKILL to others gets a new deadline and its own SIGKILL.
        is_late = agent.killed and local_rank not in agent.failing
        kill_at = now + ABANDON_SECONDS if is_late or agent.kill_at is None else agent.kill_at
        failing = agent.failing | {local_rank}
        killed = agent.killed and not is_late
        agent = replace(agent, failing=failing, kill_at=kill_at, killed=killed)
    return agent, actions


def _record_failure(
    config: AgentConfig, agent: AgentSnapshot, failure: Failure, now: float, skip: int | None = None
) -> Transition:
    """Record a failure. The first one counts, unless it is secondary and the root cause follows."""
    if agent.stop_reason is None and agent.state is AgentState.RUNNING:
        agent = replace(agent, state=AgentState.FAILED, failure=failure, failed_at=now)
        if _awaits_decision(config, agent):
            return agent, ()
        return _stop_ranks(agent, StopReason.FAILURE, now + ABANDON_SECONDS, skip)
    is_awaited = agent.state is AgentState.IDLE and agent.stop_reason is StopReason.ABANDON
    if is_awaited and failure.stall is not None and failure.stall.ignores_abort:
        # This shows which rank has made the previous group hang. The operator answers with a further incarnation.
        agent = replace(agent, state=AgentState.FAILED, failure=failure, failed_at=now)
        return replace(agent, started_incarnation=agent.incarnation), ()
    is_undecided = agent.stop_reason is None or _awaits_decision(config, agent)
    is_failed = agent.stop_reason is StopReason.FAILURE or (is_undecided and agent.state is AgentState.FAILED)
    if is_failed and _explains(failure, agent.failure):
        return replace(agent, failure=failure), ()
    return agent, ()


def _on_rank_exited(
    config: AgentConfig, agent: AgentSnapshot, local_rank: int, failure: Failure | None, now: float
) -> Transition:
    exited = frozenset({local_rank})
    agent = replace(
        agent,
        live=agent.live - exited,
        failing=agent.failing - exited,
        can_wait=agent.can_wait - exited,
        can_save=agent.can_save - exited,
        kept=agent.kept - exited,
    )
    if not agent.failing and agent.stop_reason is None:
        agent = replace(agent, kill_at=None, killed=False)
    actions: tuple[AgentAction, ...] = ()
    if failure is not None:
        agent, actions = _record_failure(config, agent, failure, now)
    if agent.live:
        agent, next_actions = _reconcile(config, agent, now)
        return agent, actions + next_actions
    agent, next_actions = _on_all_ranks_exited(config, agent, now)
    return agent, tuple(a for a in actions if not isinstance(a, TerminateRanks)) + next_actions


def _on_all_ranks_exited(config: AgentConfig, agent: AgentSnapshot, now: float) -> Transition:
    agent = replace(agent, kill_at=None, killed=False, graceful=False)
    match agent.stop_reason:
        case None if agent.state is AgentState.RUNNING:
            return _exit(replace(agent, state=AgentState.FINISHED))
        case None:
            return _reconcile(config, agent, now)
        case StopReason.FAILURE if not config.standalone:
            return replace(agent, stop_reason=None), ()
        case StopReason.ABANDON:
            state = AgentState.IDLE if agent.state is AgentState.RUNNING else agent.state
            return _reconcile(config, replace(agent, state=state, stop_reason=None), now)
        case _:
            return _exit(agent)


def _on_tick(config: AgentConfig, agent: AgentSnapshot, now: float) -> Transition:
    if agent.kill_at is not None and now >= agent.kill_at:
        if not agent.killed:
            only = agent.failing if agent.stop_reason is None else None
            return replace(agent, kill_at=now + UNKILLABLE_SECONDS, killed=True), (KillRanks(only),)
        if agent.stop_reason is not None:
            return _exit(replace(agent, live=frozenset()))
        others = replace(agent, live=agent.live - agent.failing, failing=frozenset())
        return _shut_down(config, others, now)  # The remaining ranks may still save.
    if agent.give_up_at is not None and now >= agent.give_up_at:
        return _shut_down(config, agent, now)
    return agent, ()


def _exit(agent: AgentSnapshot) -> Transition:
    """Choose the exit code. A failure takes precedence over a later stop."""
    if agent.state is AgentState.FINISHED:
        code = int(ExitCode.DONE)
    elif agent.failure is not None:
        code = agent.failure.exit_code
    else:
        agent = replace(agent, state=AgentState.STOPPED)
        code = int(ExitCode.STOPPED)
    return replace(agent, exit_code=code, kill_at=None), (ExitAgent(code),)
