"""The agent's state machine. It is pure: it uses no clock, process or socket.

`MachineRunner` passes every event to `transition`, and `App` performs its actions. Assignments are level-triggered: one
that is stale, repeated or meant for another job changes nothing, and no incarnation is started twice.

In an orderly stop, the ranks get SIGTERM and the grace period. After a failure, ranks that take snapshots are killed at
once, because the next ones need nothing from them. All others get SIGTERM, as under torchrun.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto

from disttrain_contract.agent_protocol import AgentState, Assignment, Membership
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import SECONDARY_CLASSES, FailureClass
from disttrain_contract.messages import REASSIGN_WAIT_SECONDS, SECONDARY_FAILURE_DELAY_SECONDS, Failure

ABANDON_SECONDS = 2.0
"""The longest time until SIGKILL for ranks whose group has failed.

It lets a nearly finished checkpoint, snapshot or traceback complete.
"""
LONG_STEP_SECONDS = 120.0
"""The least time that a resize gives ranks to reach their last snapshot, as after a long step or an evaluation."""
HANDOVER_REPLY_SECONDS = 0.5
"""How long SIGTERM is held back if the operator neither announces a replacement nor tells the pod to stop."""
MIN_SAVE_BYTES_PER_SECOND = 100_000
"""A save that is slower than this makes no progress."""
FLUSH_BYTES_PER_SECOND = 20_000_000
MAX_FLUSH_SECONDS = 600.0
"""An fsync shows no progress, so a save gets the time in which a slow disk stores the written data, up to this."""
UNKILLABLE_SECONDS = 30.0
"""How long the pod waits after SIGKILL for a rank that is blocked in the kernel, as by a driver, before it exits.

While the job's volume may be the cause, the pod waits without a limit. New ranks never start beside such a process,
because it still holds its devices, its ports and its locks, and its pending write would take effect later.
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
    snapshot_ranks: frozenset[int] = frozenset()
    """Local ranks whose last reported mode is Memory, even if they have exited since."""
    stop_reason: StopReason | None = None
    terminated: bool = False
    """The ranks that are being stopped have been sent SIGTERM."""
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
    """Local ranks that have reported a failure. They exit by themselves."""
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
    def is_stopping(self) -> bool:
        """Whether the ranks are being stopped, or the agent has decided to exit."""
        return self.exit_code is not None or self.stop_reason is not None

    @property
    def is_running(self) -> bool:
        """Whether the ranks of the current incarnation are started, and have neither failed nor been stopped."""
        return self.state is AgentState.RUNNING and not self.is_stopping

    @property
    def is_standby(self) -> bool:
        """Whether the pod has no ranks, and its assignment neither makes it a member nor tells it to stop."""
        assignment = self.assignment
        if assignment is None or self.live:
            return False
        return assignment.membership is None and assignment.group_rank is None and assignment.stop is None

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
class RankModeChanged:
    """A rank has reported its mode of recovery."""

    local_rank: int
    takes_snapshots: bool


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
    """The bytes that a saving rank has read and written since SIGTERM or the previous tick."""
    is_volume_blocking: bool = False
    """See `VolumeMonitor.may_be_blocking`."""


@dataclass(frozen=True, slots=True)
class FilesReady:
    """A pod without a volume has the files with which an incarnation starts."""

    incarnation: int


_RankEvent = RankFailed | RankModeChanged | RankExited
AgentEvent = Assigned | _RankEvent | ConnectionChanged | SigtermReceived | Tick | FilesReady


@dataclass(frozen=True, slots=True)
class StartRanks:
    """Start all ranks of the pod in this group. No rank is running."""

    members: Membership
    group_rank: int


@dataclass(frozen=True, slots=True)
class KillUnlessSaving:
    """Send SIGKILL to these local ranks, except the ranks that are writing a checkpoint or transferring a snapshot."""

    local_ranks: frozenset[int]


@dataclass(frozen=True, slots=True)
class TerminateRanks:
    """Send SIGTERM to every rank except the local rank `skip`, which is already exiting."""

    skip: int | None = None


@dataclass(frozen=True, slots=True)
class KillRanks:
    """Send SIGKILL to all ranks."""


@dataclass(frozen=True, slots=True)
class ExitAgent:
    """Send the final report, write the termination message and exit."""

    code: int


AgentAction = StartRanks | KillUnlessSaving | TerminateRanks | KillRanks | ExitAgent
Transition = tuple[AgentSnapshot, tuple[AgentAction, ...]]


def transition(config: AgentConfig, agent: AgentSnapshot, event: AgentEvent, now: float) -> Transition:
    """Apply an event, and return the new state and the actions to perform, in order."""
    if agent.exit_code is not None:
        return agent, ()
    agent, actions = _dispatch(config, agent, event, now)
    if agent.hold_until is not None and (now >= agent.hold_until or not _can_keep_training(agent)):
        agent, stop = _shut_down(config, agent, now)
        actions += stop
    report_at = _compute_report_time(agent, now)
    give_up_at = _compute_give_up_time(config, agent, now)
    return replace(agent, report_failure_at=report_at, give_up_at=give_up_at), actions


def _dispatch(config: AgentConfig, agent: AgentSnapshot, event: AgentEvent, now: float) -> Transition:
    match event:
        case Assigned(assignment):
            return _on_assignment(config, agent, assignment, now)
        case RankFailed(local_rank, failure):
            return _record_failure(_mark_reported(agent, local_rank), failure, now, skip=local_rank)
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
        case Tick(saved_bytes, is_volume_blocking):
            agent = _wait_for_volume(agent, now) if is_volume_blocking else agent
            return _on_tick(config, _extend_deadline(config, agent, saved_bytes, now), now)


def _can_keep_training(agent: AgentSnapshot) -> bool:
    return agent.connected and agent.state is AgentState.RUNNING and agent.stop_reason is None and bool(agent.live)


def _on_rank_mode_changed(agent: AgentSnapshot, event: RankModeChanged) -> AgentSnapshot:
    rank = agent.live & {event.local_rank}
    ranks = agent.snapshot_ranks
    return replace(agent, snapshot_ranks=ranks | rank if event.takes_snapshots else ranks - rank)


def _extend_deadline(config: AgentConfig, agent: AgentSnapshot, saved_bytes: int, now: float) -> AgentSnapshot:
    """Give more time to a save that makes progress. The grace period binds only a pod that must exit."""
    is_saving = saved_bytes > MIN_SAVE_BYTES_PER_SECOND * config.stop_seconds
    is_awaited = agent.stop_reason is StopReason.ABANDON and agent.graceful
    if agent.killed or not is_saving or not is_awaited:
        return agent
    flush_seconds = min(saved_bytes / FLUSH_BYTES_PER_SECOND, MAX_FLUSH_SECONDS)
    return replace(agent, kill_at=now + config.stop_seconds + flush_seconds)


def _wait_for_volume(agent: AgentSnapshot, now: float) -> AgentSnapshot:
    """Give killed ranks more time to exit, unless the pod must exit anyway."""
    can_wait = agent.killed and agent.stop_reason is not StopReason.STOP
    return replace(agent, kill_at=now + UNKILLABLE_SECONDS) if can_wait else agent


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
    return replace(agent, live=local_ranks, snapshot_ranks=frozenset())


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
    """Move toward the assigned incarnation: stop an older group, then start the new one if possible."""
    assignment = agent.assignment
    if assignment is None or agent.stop_reason is StopReason.STOP:
        return agent, ()
    if assignment.incarnation > agent.incarnation:
        if agent.live and assignment.planned:
            if agent.snapshot_ranks:
                agent = _begin_stop(agent, StopReason.ABANDON, now + LONG_STEP_SECONDS)
            return _stop_ranks_gracefully(config, agent, StopReason.ABANDON, now)
        if agent.live:
            return _abandon_ranks(agent, StopReason.ABANDON, now)
        agent = replace(
            agent,
            state=AgentState.IDLE,
            incarnation=assignment.incarnation,
            failure=None,
            reported=frozenset(),
            stop_reason=None,
        )
    members = assignment.membership
    if members is None or members.incarnation <= agent.started_incarnation or is_excluded(config, assignment):
        return agent, ()
    if config.needs_files and agent.files_incarnation < members.incarnation:
        return agent, ()
    agent = replace(agent, state=AgentState.RUNNING, started_incarnation=members.incarnation)
    return agent, (StartRanks(members, get_group_rank(config, assignment)),)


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
    agent, actions = _terminate_ranks(_begin_stop(agent, reason, deadline))
    if not agent.graceful and not agent.killed:
        agent = replace(agent, graceful=True, kill_at=max(deadline, agent.kill_at or deadline))
    if reason is StopReason.STOP and not agent.killed:  # A resize may have granted more time than the kubelet does.
        agent = replace(agent, kill_at=min(deadline, agent.kill_at or deadline))
    return agent, actions


def _abandon_ranks(agent: AgentSnapshot, reason: StopReason, now: float, skip: int | None = None) -> Transition:
    """End the ranks of a group that has failed."""
    agent = _begin_stop(agent, reason, now + ABANDON_SECONDS)
    if not agent.snapshot_ranks:
        return _terminate_ranks(agent, skip)
    # Another local rank may be the root cause and still print its traceback, or the stop may turn out to be orderly.
    is_unexplained = reason is StopReason.FAILURE and _is_secondary(agent.failure)
    others = agent.live - agent.reported
    return agent, (KillUnlessSaving(others),) if others and not is_unexplained else ()


def _begin_stop(agent: AgentSnapshot, reason: StopReason, kill_at: float) -> AgentSnapshot:
    """Record why the ranks stop. A stop that has already begun keeps its deadline."""
    if agent.stop_reason is None:
        return replace(agent, stop_reason=reason, kill_at=kill_at)
    return agent if agent.stop_reason is StopReason.STOP else replace(agent, stop_reason=reason)


def _terminate_ranks(agent: AgentSnapshot, skip: int | None = None) -> Transition:
    """Send SIGTERM only once, because a second one could interrupt a checkpoint."""
    return replace(agent, terminated=True), () if agent.terminated else (TerminateRanks(skip),)


def _record_failure(agent: AgentSnapshot, failure: Failure, now: float, skip: int | None = None) -> Transition:
    """Record a failure. The first one counts, unless it is secondary and the root cause follows."""
    if agent.stop_reason is None and agent.state is AgentState.RUNNING:
        agent = replace(agent, state=AgentState.FAILED, failed_at=now)
    elif agent.stop_reason is not StopReason.FAILURE or not _explains(failure, agent.failure):
        return agent, ()
    return _abandon_ranks(replace(agent, failure=failure), StopReason.FAILURE, now, skip)


def _on_rank_exited(
    config: AgentConfig, agent: AgentSnapshot, local_rank: int, failure: Failure | None, now: float
) -> Transition:
    agent = replace(agent, live=agent.live - {local_rank})
    actions: tuple[AgentAction, ...] = ()
    if failure is not None:
        agent, actions = _record_failure(agent, failure, now)
    if agent.live:
        return agent, actions
    return _on_all_ranks_exited(config, agent, now)


def _on_all_ranks_exited(config: AgentConfig, agent: AgentSnapshot, now: float) -> Transition:
    agent = replace(agent, kill_at=None, killed=False, terminated=False, graceful=False)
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
            return replace(agent, kill_at=now + UNKILLABLE_SECONDS, killed=True), (KillRanks(),)
        return _exit(replace(agent, live=frozenset()))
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
