"""`TrainingSession`: one call of a framework's `train()` or `fit()`, across any number of process groups.

The framework owns the loop, the optimizer and the checkpoint format, so the session is driven from the framework's
hooks. It joins the parts that `RecoveryEngine` also uses: `RankRuntime`, state transfer, control flags and progress.

When a peer fails, the exception unwinds the framework's loop. The rank keeps its state, joins the next group, gives
that state to the replacement and enters the loop again. The state to which it returns is that of the last optimizer
step: the weights are still those, the client has a snapshot of the small things, and just before each optimizer step
the ranks exchange what differs between them. Whenever that is not enough, a survivor writes that state as a
checkpoint, and all ranks restart. The ranks of a sharded model always restart, and find their shards in `BuddyCopies`.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import struct
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor

from disttrain_contract import paths
from disttrain_contract.env import ResumePolicy
from disttrain_contract.messages import Instrumentation, RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import CallIdentity, FrameworkCheckpoints, StartingPoint
from disttrain_runtime.checkpoint.pod_transfer import PodTransfer, list_signatures, open_transfer
from disttrain_runtime.distributed.group import Group, destroy_groups
from disttrain_runtime.distributed.state_transfer import (
    NO_STATE,
    TransferPlan,
    pack_state,
    plan_state_transfer,
    recv_state,
    replicate_state,
    send_state,
    unpack_state,
)
from disttrain_runtime.errors import (
    LaunchError,
    PeerGoneError,
    RecoveryError,
    StateMismatchError,
    StorageError,
    TrainingStopped,
    WorkerError,
    is_device_failure,
    is_peer_failure,
)
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.connection import AgentConnection, connect
from disttrain_runtime.rank.heartbeat import track_compilation
from disttrain_runtime.rank.progress import ProgressTracker
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.rank.spare import wait_for_promotion
from disttrain_runtime.recovery.buddy import BuddyCopies
from disttrain_runtime.recovery.collective_save import catch_collective_errors
from disttrain_runtime.recovery.consistency import digest_tensors
from disttrain_runtime.recovery.coordinator import ControlFlags, update_together
from disttrain_runtime.recovery.dtensors import clone_state
from disttrain_runtime.recovery.loop import defer_sigterm_handler, run_in_groups, stop_group
from disttrain_runtime.recovery.rank_state import from_bytes, join_parts, split_parts, to_bytes
from disttrain_runtime.recovery.script_group import attach_group, get_script_group
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.system.versions import describe_old_torch
from disttrain_runtime.torch_compat.ddp import BucketLayout, has_hook_state

logger = logging.getLogger(__name__)
T_co = TypeVar("T_co", covariant=True)

STATE_FILE = "disttrain_state"
"""The file in a checkpoint with what the framework's own files lack for an exact resume. It holds no pickle."""
_FLAGS = struct.Struct(f"={len(ControlFlags().to_ints())}q")
_MAX_SNAPSHOTS_PER_STEP = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Where the client enters its loop: at a checkpoint or at the beginning, or else with the state of a survivor.

    Attributes:
        step: The number of completed steps.
        checkpoint: The starting point, or None if the state comes from memory.
        snapshot: What a survivor last passed to `end_step` or `set_snapshot`.
        is_behind: Whether this rank needs a survivor's state from `transfer_state`.
        local: What this rank, or the one that it replaces, passed to `before_update`.
        layout: The gradient buckets of the survivors.
    """

    step: int
    checkpoint: StartingPoint | None = None
    snapshot: Mapping[str, Any] | None = None
    is_behind: bool = False
    local: bytes = b""
    layout: BucketLayout | None = None


class SessionClient(Protocol[T_co]):
    """A framework's training call."""

    def train(self, start: Start) -> T_co:
        """Enter the framework's loop at `start`. This is called once in each process group."""

    def parameters(self) -> Sequence[Tensor]:
        """Return the parameters that are equal on all ranks. A sharded model has none."""

    def release_group(self) -> None:
        """Drop whatever refers to the failed group, and undo what has changed since the last snapshot."""


class ShardClient(Protocol):
    """This rank's part of a sharded model and of its optimizer. No method communicates."""

    def count_shards(self, world_size: int) -> int:
        """Return the n for which rank r holds shard r modulo n."""

    def list_weights(self) -> Sequence[Tensor]:
        """Return this rank's part of each parameter."""

    def state_dict(self) -> Mapping[str, Any]:
        """Return the live state as plain tensors."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy the result of `state_dict` into the live state."""


@dataclass(slots=True)
class _SyncPoint:
    """The last completed optimizer step."""

    step: int
    snapshot: Mapping[str, Any]
    locals: list[bytes]
    """What each rank passed to `before_update`."""
    revision: int = 0


def connect_for_training(world_size: int | None = None) -> AgentConnection | None:
    """Return the connection to the agent, or None if a `TrainingSession` is not possible or not wanted.

    Args:
        world_size: The number of ranks according to the framework. Ranks that train independently get no session.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    wait_for_promotion()
    connection = connect()
    if connection is None or connection.is_taken_over:
        return None
    return connection if world_size in (None, connection.runtime.config.rank_info.world_size) else None


@cache
def _get_checkpoints(connection: AgentConnection) -> FrameworkCheckpoints:
    configure_logging()
    track_compilation(connection.heartbeat)
    runtime = connection.runtime
    return FrameworkCheckpoints(runtime.config, runtime.reporter, is_cancelled=runtime.is_cancelled)


class TrainingSession:
    """Recovers, saves, stops and reports one training call. Create it only if `connect_for_training` succeeds.

    The client calls `track_state` when its objects are set up, and `confirm_restore` when it has loaded a state.
    For each optimizer step it calls `begin_step`, `before_update`, `end_step` and `run_sync_point`.

    Attributes:
        step: The number of completed steps.
        total_steps: Set by the client, for the status.
        epoch: Set by the client, for the status.
        metrics: Set by the client, for the status.
        layout: Set by the client before its first optimizer step, for later groups.
        write_without_group: Set by a client that can write a checkpoint into a directory without communicating, given
            its last snapshot and what each rank passed to `before_update`.
        shards: Set before `run` by a client whose shards can be recovered from memory.
        checks_data_position: Set by a client that adds the outcome of that check to `checks`.
        group: The current process group. Like `progress`, it is replaced for each group.
    """

    group: Group
    progress: ProgressTracker
    _client: SessionClient[Any]

    def __init__(
        self, integration: str, identity: CallIdentity, limitation: str = "", device: torch.device | None = None
    ) -> None:
        """Prepare the session.

        Args:
            integration: The framework's name in the status.
            identity: What the call trains.
            limitation: Why the client cannot recover in process, or an empty string.
            device: The device on which this rank trains. The default is the current GPU if one is in use.
        """
        connection = connect()
        assert connection is not None, "there is no agent"
        self._integration = integration
        self._identity = identity
        self._connection = connection
        self._runtime = connection.runtime
        self.heartbeat = connection.heartbeat
        self.checks = connection.runtime.checks
        self.checkpoints = _get_checkpoints(connection)
        has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        self._device = device or (torch.device("cuda", torch.cuda.current_device()) if has_gpu else torch.device("cpu"))
        self._script_group = get_script_group()
        self._limitation = limitation
        self._notes = list[str]()
        self._announced: Instrumentation | None = None
        self._is_recoverable = self._is_updating = self._has_checked_replicas = self._has_finished_steps = False
        self._keeps_snapshots = False
        self._snapshot_obstacle = ""
        self._is_first_group = True
        self._plan: TransferPlan | None = None
        self._transfer: PodTransfer | None = None
        self.shards: ShardClient | None = None
        self._copies: BuddyCopies | None = None
        self._recovered_shard: Mapping[str, Any] | None = None
        self._num_shards = 0
        self._call_name = ""
        self._received: _SyncPoint | None = None
        self._loss: float | None = None
        self._stopping_rank = -1
        self._sync_point: _SyncPoint | None = None
        self._state = CheckedState(self._device, self._runtime.config.identity.job_uid, self.checks)
        self._start = Start(step=0)
        self._is_restore_confirmed = False
        self._captures_each_step = False
        self._rows: list[bytes] = []
        self._locals: list[bytes] = []
        self._flags = ControlFlags()
        self._write_error: Exception | None = None
        self.step = 0
        self.checks_data_position = False
        self.total_steps: int | None = None
        self.epoch: int | None = None
        self.metrics: dict[str, float] = {}
        self.layout: BucketLayout | None = None
        self.write_without_group: Callable[[Path, Mapping[str, Any], Sequence[bytes]], None] | None = None

    @property
    def is_recoverable(self) -> bool:
        """Whether the ranks will continue in their processes after the failure of a peer."""
        return self._is_recoverable

    @property
    def keeps_snapshots(self) -> bool:
        """Whether the client must pass snapshots, from which a survivor continues or writes a checkpoint."""
        return self._keeps_snapshots

    @property
    def job_dir(self) -> Path | None:
        """The job's directory on the volume, if there is one."""
        return self._runtime.config.job_dir

    @property
    def owns_job_dir(self) -> bool:
        """Whether this is the first of the ranks that share its job directory. Without a volume, each pod has one."""
        rank_info = self._runtime.config.rank_info
        return (rank_info.rank if self._transfer is None else rank_info.local_rank) == 0

    def share_directory(self, path: Path) -> Path:
        """Return where this rank can read a directory in rank zero's job directory. Collective."""
        return self._transfer.broadcast(path) if self._transfer is not None else path

    # The retry loop

    def run(
        self,
        client: SessionClient[T_co],
        named_checkpoint: Path | None = None,
        read_step: Callable[[Path], int] = lambda _: 0,
    ) -> T_co:
        """Call `client.train` once per process group until it returns. Collective.

        Args:
            client: The training call.
            named_checkpoint: The checkpoint from which the script asks to resume. That of rank zero counts.
            read_step: Returns the step of such a checkpoint.

        Raises:
            TrainingStopped: This rank or a peer received SIGTERM. The state has been saved if that was possible.
        """
        self._client = client
        runtime = self._runtime
        self._decide_mode()
        self.checkpoints.begin_call(self._identity)
        with ExitStack() as cleanup:
            cleanup.callback(self._release)
            cleanup.enter_context(defer_sigterm_handler(runtime))
            cleanup.callback(self._wait_for_writes)
            cleanup.enter_context(patch_attribute(runtime, "on_blocked", self._give_up_grace_period))
            result: T_co = run_in_groups(runtime, self, lambda: self._run_in_group(named_checkpoint, read_step))
        if runtime.stop_requested:  # The next start finds the result, and runs the rest of the script.
            raise TrainingStopped
        return result

    def _run_in_group(self, named_checkpoint: Path | None, read_step: Callable[[Path], int]) -> Any:
        if not self._is_first_group and self._script_group is not None:
            self._script_group.recreate()
        self._is_first_group = False
        start = self._join(named_checkpoint, read_step)
        try:
            result = self._client.train(start)
        except StateMismatchError as error:
            if start.checkpoint is not None and self.checks.is_pending:
                self.checkpoints.reject(start.checkpoint, str(error))
            self._close_copies()
            raise
        self.finish_steps()
        self._finish_saving()
        return result

    def _finish_saving(self, *, is_result: bool = True) -> None:
        self.heartbeat.enter(Phase.SAVING)
        self.checkpoints.finish(is_result=is_result)
        if is_result:
            self._close_copies()

    def _wait_for_writes(self) -> None:
        with suppress(Exception):
            self.checkpoints.wait()

    def _decide_mode(self) -> None:
        config = self._runtime.config
        script_group = self._script_group
        if script_group is not None:
            script_group.stop_recording()
        if config.rank_info.world_size == 1 or not config.run.in_process_recovery:
            return  # Nothing is missing that the job has asked for.
        if self.shards is not None:
            return  # `track_state` decides, when the model has been sharded.
        obstacle = self._limitation or describe_old_torch(torch.__version__, "it")
        # A replacement runs the command from the top, so it would bring the first call's data to a later call's state.
        if not obstacle and self.heartbeat.has_trained:
            obstacle = "only the first training call of a script or a shell line supports it"
        if not obstacle and not self._runtime.can_reconfigure:
            obstacle = "the rank was not started by the agent or by a shell"
        if not obstacle and script_group is None:
            obstacle = (
                "the process group has a custom rendezvous or backend, or was created before the framework was imported"
            )
        self._is_recoverable = True
        self._keeps_snapshots = True
        if self._snapshot_obstacle:
            self.disable_snapshots(self._snapshot_obstacle)
        elif obstacle or (script_group is not None and (obstacle := script_group.find_obstacle())):
            self.limit(obstacle)

    def limit(self, obstacle: str) -> None:
        """Give up in-process recovery for this call, and say why. All ranks must do so before the same step.

        The ranks still keep snapshots, so that a survivor can write a checkpoint before all of them restart.
        """
        self._limitation = self._limitation or obstacle
        if self._is_recoverable:
            self._is_recoverable = False
            self.add_note(f"in-process recovery is off, so a failure restarts all ranks: {obstacle}")

    def disable_snapshots(self, obstacle: str) -> None:
        """Like `limit`, but also give up a survivor's checkpoint. Both may be called before `run`."""
        self._snapshot_obstacle = obstacle
        if not self._keeps_snapshots:
            return
        self._keeps_snapshots = False
        self._sync_point = None
        if self._is_recoverable:
            self.limit(obstacle)
        else:
            self.add_note(f"a failure loses the steps since the last checkpoint: {obstacle}")

    def refuse_independent_ranks(self, problem: str) -> None:
        """Raise `LaunchError` because the ranks do not average their gradients, unless the job has asked for that."""
        if not self._runtime.config.run.independent_workers:
            raise LaunchError(f"{problem}, or set spec.independentWorkers if that is intended")

    def add_note(self, note: str) -> None:
        """Add a sentence to the status, about a feature that is off or a result that is not exact."""
        if note not in self._notes:
            self._notes.append(note)
            if self._runtime.config.rank_info.rank == 0:
                logger.warning("%s", note)
            self._announce()

    def _announce(self, mode: RecoveryMode | None = None) -> None:
        """Tell the agent whether to keep this process after a failure, which is useful only while it has state."""
        message = Instrumentation(
            integration=self._integration,
            recovery=mode or self.recovery_mode,
            message="; ".join(self._notes),
            can_resize=False,
        )
        if message != self._announced:
            self._announced = message
            self._connection.take_over(message)

    def _give_up_grace_period(self) -> None:
        """Tell the agent if a blocked rank has nothing to save, as `_release` would. Control thread.

        gloo can lose a collective whose peer has died (docs/design/0018). The buddy copies outlive this process.
        """
        if not self._keeps_snapshots and not self.checkpoints.is_writing:
            self._announce(RecoveryMode.CHECKPOINT if self.checkpoints.is_enabled else RecoveryMode.RESTART)

    def _release(self) -> None:
        self._copies = None
        self.heartbeat.mark_ended_call()
        self._end_recovery()
        self.heartbeat.enter(Phase.BETWEEN_STEPS)
        self._connection.release()

    def _end_recovery(self) -> None:
        self._is_recoverable = False
        self._keeps_snapshots = False
        self._sync_point = None
        self._announce()
        self._runtime.stop_recovering()

    # The methods of `GroupClient`

    @property
    def recovery_mode(self) -> RecoveryMode:
        """What this rank would do if a peer failed now."""
        if self._sync_point is not None and self._is_recoverable:
            return RecoveryMode.IN_PROCESS
        copies = self._copies
        if copies is not None and not copies.obstacle and (copies.is_active or self._keeps_snapshots):
            return RecoveryMode.MEMORY
        if not self.checkpoints.is_enabled:
            return RecoveryMode.RESTART
        can_save = self._sync_point is not None and self.write_without_group is not None
        return RecoveryMode.SURVIVOR_CHECKPOINT if can_save else RecoveryMode.CHECKPOINT

    def release_group(self) -> int:
        """Return to the last completed step, and return its number."""
        point = self._sync_point
        if point is None:  # The state of a sharded model is in the buddy copies.
            return NO_STATE
        if self._is_updating:
            raise RecoveryError("the group failed while the weights were between two optimizer steps")
        self._state.roll_back(self.group.rank)
        self._client.release_group()
        self.step = point.step
        return point.step

    def handle_failure(self, error: BaseException) -> None:
        """Report an error of the runtime or the GPU. The script may handle any other, and go on using the group."""
        self._wait_for_writes()
        if isinstance(error, WorkerError) or is_device_failure(error):
            self._runtime.report_failure(error, self.step)

    def save_without_group(self, *, is_awaited: bool) -> None:
        """Write a checkpoint of the last completed step, unless another rank has done so."""
        if self._copies is not None:
            self._keep_shard(self._copies)
        self.checkpoints.wait()
        if self.shards is None and (missing := self._state.describe_missing()):
            logger.warning("this rank cannot save step %d alone, because %s", self.step, missing)
        elif self._sync_point is not None and self.write_without_group is not None:
            self.checkpoints.save_without_group(self._sync_point.step, self._write_sync_point)
        if not is_awaited or self._runtime.config.run.checkpoint.is_remote_only:  # Or the next rank zero uploads it.
            self.checkpoints.finish(is_result=False)

    def _write_sync_point(self, draft: Path) -> None:
        point = self._sync_point
        assert point is not None
        assert self.write_without_group is not None
        self._write_error = None
        with self.catch_write_errors():
            self.write_without_group(draft, point.snapshot, point.locals)
            self._state.write_all_ranks(draft)
        self._commit(draft, self._write_error)

    # Restoring the state in a new group

    def _join(self, named_checkpoint: Path | None, read_step: Callable[[Path], int]) -> Start:
        self._announce()
        self.heartbeat.enter(Phase.STARTING)
        self.checks.reset(keeps_state=self._sync_point is not None)
        group = self.group = attach_group(self._device)
        self.checkpoints.join(self._runtime.config)
        self._transfer = open_transfer(self._runtime.config, group, self.heartbeat)
        point = self._sync_point
        position = point.step * _MAX_SNAPSHOTS_PER_STEP + point.revision if point is not None else NO_STATE
        rows = group.all_gather_ints([position, self._is_recoverable, self._identity.data])
        self.checkpoints.set_data_fingerprint(rows[0][2])
        self._runtime.handle_sigterm()
        plan = plan_state_transfer([position for position, _, _ in rows], group.local_world_size)
        self._plan = plan
        if not all(is_recoverable for _, is_recoverable, _ in rows):
            if plan is not None:
                raise RecoveryError("; ".join(self._notes) or "the replacement cannot recover in process")
            if self._is_recoverable:
                self.limit("another rank does not support it")
        start = self._share_sync_point(plan) if plan else self._recover_shards()
        start = start or self._find_checkpoint(named_checkpoint, read_step)
        destroy_groups()
        self.checks.set_restored_step(start.step)
        self._start = start
        self._is_restore_confirmed = False
        self.step = start.step
        self._flags = ControlFlags()
        self._has_checked_replicas = False
        self.heartbeat.enter(Phase.STARTING, start.step)
        self.progress = ProgressTracker(group, self.heartbeat, self._runtime.clock)
        self.progress.report_next_step(start.step)
        return start

    def _find_checkpoint(self, named_checkpoint: Path | None, read_step: Callable[[Path], int]) -> Start:
        message = None
        if self.group.is_rank_zero:
            message = json.dumps(asdict(self.checkpoints.restore(named_checkpoint, read_step)), default=str).encode()
        fields = json.loads(self.group.broadcast_bytes(message))
        name = self.checkpoints.find_call_name().encode() if self.group.is_rank_zero else None
        self._call_name = self.group.broadcast_bytes(name).decode()
        self.checkpoints.set_call_name(self._call_name)
        checkpoint = StartingPoint(**{**fields, "path": fields["path"] and Path(fields["path"])})
        if checkpoint.is_verified and checkpoint.path is not None:
            checkpoint = replace(checkpoint, path=self.share_directory(checkpoint.path))
        if checkpoint.changed_settings:
            self.checks.add_unchecked(f"the effect of settings that have changed ({checkpoint.changed_settings})")
        self._connection.is_repeating_call = checkpoint.is_finished
        return Start(step=checkpoint.step, checkpoint=checkpoint)

    def _share_sync_point(self, plan: TransferPlan) -> Start:
        group = self.group
        point = self._sync_point
        sources = {rank: plan.find_survivor(rank) for rank in plan.sources}
        self._signal_transfer()
        if group.rank in sources:
            # Until the client has loaded what arrives, this rank has no state that another one could use.
            self._sync_point = None
            self._announce()
            received = recv_state(group, sources[group.rank], self._signal_transfer)
            point = _SyncPoint(**received["point"], locals=[to_bytes(local) for local in received["locals"]])
            self.layout = received["layout"]
            self._state.receive(received["tracked"])
        assert point is not None
        for dst_rank in (rank for rank, source in sources.items() if source == group.rank):
            if self.checkpoints.is_enabled and (missing := self._state.describe_missing([dst_rank])):
                raise RecoveryError(missing)
            fields = {name: getattr(point, name) for name in ("step", "snapshot", "revision")}
            message: dict[str, Any] = {"point": fields, "layout": self.layout}
            message["tracked"] = self._state.pack_transfer(dst_rank)
            message["locals"] = [from_bytes(local) for local in point.locals]
            with convert_to_recovery_error("the training state cannot be sent"):
                send_state(message, group, dst_rank, self._signal_transfer)
        if group.is_rank_zero:
            self.checkpoints.resume(point.step)
        self._received = point
        local = point.locals[group.rank]
        is_behind = group.rank in sources
        return Start(step=point.step, snapshot=point.snapshot, is_behind=is_behind, local=local, layout=self.layout)

    def transfer_state(self, get_state: Callable[[], Mapping[str, Any]]) -> dict[str, Any] | None:
        """Copy the large state that is equal on all ranks. Call this once if `Start` has a snapshot. Collective.

        Args:
            get_state: Returns that state with the live tensors. On a rank that is behind, they are overwritten.

        Returns:
            The state to load, or None if this rank's own is up to date.
        """
        plan = self._plan
        assert plan is not None
        if self.group.rank not in (*plan.sources, *plan.sources.values()):
            return None
        with convert_to_recovery_error("the training state cannot be sent"):
            state = replicate_state(get_state(), {}, plan, self.group, self._signal_transfer)
        self.heartbeat.enter(Phase.STARTING, self.step)
        return state if self._start.is_behind else None

    def track_state(self, roots: StateRoots, *, captures_each_step: bool = False) -> None:
        """Carry the state that is reachable from `roots`. Call this after the set-up hooks, before `confirm_restore`.

        A survivor calls it again only if those hooks have run again and have replaced its objects.

        Args:
            roots: The model, the optimizers and the other objects.
            captures_each_step: Whether the client uses `save(at_sync_point=True)` even without `keeps_snapshots`.
        """
        self._captures_each_step = captures_each_step
        self._state.track(roots, self.group.world_size)
        if self._copies is not None and self.shards is not None:
            self._num_shards = self.shards.count_shards(self.group.world_size)
            self._copies.join(self.group, self._num_shards)
            self._keeps_snapshots = self._copies.has_replicas
            self._announce()

    def confirm_restore(self) -> None:
        """Restore the tracked state, and compare the weights and the optimizers with those that were recorded.

        Call this after every load, from memory or from a checkpoint. It does not communicate.

        Raises:
            StateMismatchError: The load has not reached the live objects.
        """
        checkpoint = self._start.checkpoint
        self._is_restore_confirmed = True
        if self._received is not None:
            self._state.confirm_transfer()
            self._sync_point = self._received
            self._received = None
            self._announce()
        elif checkpoint is None:
            self._state.confirm_transfer()
        elif checkpoint.path is not None:
            self._state.confirm_checkpoint(
                checkpoint.path,
                self.group.rank,
                is_resized=checkpoint.world_size != self.group.world_size,
                allows_changes=self._runtime.config.run.checkpoint.resume == ResumePolicy.ALWAYS,
            )

    def find_lost_state(self) -> list[str]:
        """Return what has changed since the last sync point and cannot be undone, which rules out saving that point."""
        return self._state.carried.find_lost()

    def _signal_transfer(self) -> None:
        self.heartbeat.enter(Phase.STATE_TRANSFER)

    # Shards in memory

    def _recover_shards(self) -> Start | None:
        """Return the state that the previous processes have left in their pods, if it is complete. Collective."""
        runtime = self._runtime
        group = self.group
        if self.shards is None or group.world_size == 1 or not all(group.all_gather_int(bool(runtime.shard_files))):
            return None
        owner = group.broadcast_bytes(self.checkpoints.identify_call().encode()).decode()
        self._copies = BuddyCopies(runtime.config.run.buddy_every_steps, runtime.clock, runtime.shard_files, owner)
        is_rejected = runtime.config.identity.rejects_survivors_since > 0
        if (found := self._copies.recover(group, self._signal_transfer, is_rejected=is_rejected)) is None:
            return None
        own = clone_state(found.shard["ranks"][group.rank])
        self._state.expect_record(own["record"])
        self._recovered_shard = found.shard["state"]
        self._call_name = found.shard["call"]
        self.checkpoints.set_call_name(self._call_name)
        self._connection.is_repeating_call = False
        if group.is_rank_zero:
            self.checkpoints.resume(found.step, found.source, is_restarted=True)
            if schedule := found.shard["schedule"]:
                self.checkpoints.continue_schedule(*schedule)
        snapshot = clone_state(found.shard["snapshot"])
        return Start(step=found.step, snapshot=snapshot, is_behind=True, local=to_bytes(own["local"]))

    def load_shard(self) -> None:
        """Load this rank's shard. A client with `shards` calls this in the place of `transfer_state`."""
        assert self.shards is not None
        assert self._recovered_shard is not None
        self.shards.load_state_dict(self._recovered_shard)
        self._recovered_shard = None

    def copy_shard(self, take_snapshot: Callable[[], Mapping[str, Any]], read_local: Callable[[], bytes]) -> None:
        """Copy the present state to the buddies, if the job has any. Collective.

        Call this when `run_sync_point` asks for it and before each save, so that no copy is older than a checkpoint.
        """
        copies = self._copies
        if copies is None or self.shards is None or not copies.is_active:
            return
        self.group.confirm_collectives()
        self._signal_transfer()
        if all(self.group.all_gather_int(digest_tensors(self.shards.list_weights())[1])):
            rank = self.group.rank
            copies.replicate(
                self.step, lambda: self._pack_shard(take_snapshot(), {rank: read_local()}), self._signal_transfer
            )
        if copies.obstacle:
            self.add_note(copies.note)
        self.heartbeat.enter(Phase.BETWEEN_STEPS)

    def _keep_shard(self, copies: BuddyCopies) -> None:
        """Leave a live shard to the next process, with the own state of each rank that holds the same shard."""
        copies.cancel()
        if (point := self._sync_point) is None or self.shards is None:
            return
        ranks = list(range(self.group.rank % self._num_shards, self.group.world_size, self._num_shards))
        if missing := self._state.describe_missing(ranks):
            logger.warning("this rank cannot pass on step %d, because %s", point.step, missing)
        elif digest_tensors(self.shards.list_weights())[1]:
            shard = self._pack_shard(point.snapshot, {rank: point.locals[rank] for rank in ranks})
            copies.keep(point.step, shard, lambda: self.heartbeat.enter(Phase.SAVING))

    def _pack_shard(self, snapshot: Mapping[str, Any], locals_: Mapping[int, bytes]) -> dict[str, Any]:
        assert self.shards is not None
        ranks = {
            rank: {"local": from_bytes(local), "record": self._state.pack_record(rank)}
            for rank, local in locals_.items()
        }
        return {
            "state": self.shards.state_dict(),
            "snapshot": snapshot,
            "ranks": ranks,
            "call": self._call_name,
            "schedule": self.checkpoints.export_schedule(),
        }

    def _close_copies(self) -> None:
        if self._copies is not None:
            self._copies.close()
            self._copies = None
            self._announce()

    # Steps

    def begin_step(self) -> None:
        """Start a step, before its data is loaded.

        Raises:
            PeerGoneError: The group is superseded.
        """
        if self._runtime.is_superseded():
            raise PeerGoneError("the process group was replaced by a newer incarnation")
        self.heartbeat.enter(Phase.LOADING, self.step)
        self.heartbeat.enter(Phase.SYNCHRONIZING)  # Frameworks communicate while they load data.

    def raise_if_aborted(self) -> None:
        """Raise `PeerGoneError` if the current step can no longer complete. This does not communicate."""
        if self._runtime.is_aborted():
            raise PeerGoneError("the process group was aborted during the step")

    def begin_early_update(self) -> None:
        """Record that the weights are about to change, although the client calls `before_update` only afterward.

        From here until `end_step`, a failure returns to the last checkpoint. This does not communicate.
        """
        if self._keeps_snapshots or self._captures_each_step:
            self._state.carried.check_step(self.group.confirm_collectives)
        self._is_updating = True

    def before_update(self, read_local: Callable[[], bytes] = bytes) -> bytes:
        """Agree on what follows this step, and exchange the ranks' own state. Collective.

        Args:
            read_local: Returns what a replacement of this rank needs. It is called after the wait for the device.

        Returns:
            The result of `read_local`.
        """
        group = self.group
        step = self.step + 1
        carried = self._state.carried
        row = b""
        if self._keeps_snapshots:
            row = carried.check_step(group.wait_for_device, group.world_size, is_updated=self._is_updating)
        elif self._captures_each_step and not self._is_updating:
            carried.check_step(group.wait_for_device)
        else:
            group.wait_for_device()
        local = read_local()
        flags = ControlFlags(stop=group.rank + 1 if self._runtime.stop_requested else 0)
        if group.is_rank_zero:
            is_report_due = self.progress.is_report_due(step, self._runtime.clock())
            flags = replace(flags, save=self.checkpoints.is_due(step), report=is_report_due)
            flags = replace(flags, copy=self._copies is not None and self._copies.is_due(step, self._runtime.clock()))
        if not carried.constant_rows:
            carried.constant_rows = carried.gather_constants(group)
        own = (local, row) if self._keeps_snapshots else (b"", b"")
        with update_together(group, is_needed=self.shards is not None and self._keeps_snapshots):
            packed = group.all_gather_bytes(join_parts(_FLAGS.pack(*flags.to_ints()), *own), "step")
        messages = list(map(split_parts, packed))
        requests = [_FLAGS.unpack(packed_flags) for packed_flags, _, _ in messages]
        self._flags = ControlFlags.from_ints([max(values) for values in zip(*requests, strict=True)])
        self._locals = [local for _, local, _ in messages]
        self._rows = [row for _, _, row in messages]
        self._is_updating = True
        self.heartbeat.enter(Phase.UPDATING)
        return local

    def end_step(self, step: int, snapshot: Mapping[str, Any]) -> None:
        """Count the optimizer step as completed. This does not communicate.

        Args:
            step: The number of completed steps.
            snapshot: Copies of the small state that is equal on all ranks: tensors, numbers, strings, lists and dicts.
        """
        self.group.confirm_collectives()  # An optimizer or a hook may have communicated.
        self.step = step
        self._is_updating = False
        if self._keeps_snapshots or self._captures_each_step:
            self._state.carried.set_rows(self._rows)
            self._state.carried.capture()
        if self._keeps_snapshots:
            is_first = self._sync_point is None
            self._sync_point = _SyncPoint(step, snapshot, self._locals)
            if is_first:
                self._announce()
        self.heartbeat.enter(Phase.COORDINATING, step)
        self.heartbeat.announce_step(step)

    def set_snapshot(self, snapshot: Mapping[str, Any]) -> None:
        """Replace the snapshot of the last step with a later one, unless rank-local state may have changed."""
        self.group.confirm_collectives()
        if self.shards is not None:  # All survivors must leave the same snapshot.
            return
        if (point := self._sync_point) is not None and self._state.carried.can_move_sync_point():
            self._state.carried.capture()
            point.snapshot = snapshot
            point.revision = min(point.revision + 1, _MAX_SNAPSHOTS_PER_STEP - 1)

    def run_sync_point(self) -> ControlFlags:
        """Report progress if that is due, and return whether the client must now `save` or `stop`. Collective."""
        flags = self._flags
        self._flags = ControlFlags()
        if not self._has_checked_replicas:
            if self._copies is not None:
                self._copies.discard_other_calls()
            self._check_replicas()
        if self.checks.is_pending:
            self._publish_checks()
            if self._copies is not None and not self._copies.is_active:
                self._copies.discard()
        if flags.report or flags.stop:  # A new step completes a recovery, so it is reported after the checks.
            self._report(is_final=bool(flags.stop))
            if self._copies is not None and self.shards is not None:
                self._copies.check_memory(self.shards.state_dict)
                if self._copies.obstacle:
                    self.add_note(self._copies.note)
        self._has_checked_replicas = True
        self._stopping_rank = flags.stop - 1
        self.heartbeat.enter(Phase.BETWEEN_STEPS)
        return flags

    def _check_replicas(self) -> None:
        """Compare the parameters of the ranks, after the first step in a group and at the end. Collective."""
        parameters = self._client.parameters()
        if not parameters or self.group.world_size == 1:
            return
        were_equal = self._state.are_replicas_equal
        self._state.are_replicas_equal = len(set(self.group.all_gather_int(digest_tensors(parameters)[0]))) == 1
        if self._state.are_replicas_equal:
            self.checks.add_passed(Check.REPLICAS)
            return
        self.checks.remove_passed(Check.REPLICAS)
        self.disable_snapshots("the weights differ between the ranks")
        if were_equal and self.checks.is_pending and self._start.checkpoint is None:
            raise RecoveryError("the weights differ between the ranks after the first new step")
        if were_equal:
            self.checks.add_not_restored(f"equal weights on all ranks (they differ after step {self.step})")

    def check_comm_hooks(self, model: torch.nn.Module) -> None:
        """Report lost state of DDP's hooks. Call this after each step, because the first one may register them."""
        if self.checks.is_pending and has_hook_state(model):
            self.checks.add_not_restored("the state of DDP's communication hook")

    def _publish_checks(self) -> None:
        if not self._is_restore_confirmed:
            self.checks.add_unchecked("the state in a checkpoint that has no digests")
        if not self.checks_data_position:
            self.checks.add_unchecked("the data position and the other state that the integration restores itself")
        self.checks.publish(self.group)

    def report_metrics(self, step: int, values: Mapping[str, float]) -> None:
        """Add the values that the framework has logged at `step` to the job's history. This does not communicate."""
        if self._runtime.config.rank_info.rank == 0:
            self._runtime.reporter.report_metrics(step, values)

    def _report(self, *, is_final: bool) -> None:
        self.heartbeat.enter(Phase.REPORTING)
        with self.progress.measure_report(self.step, self._runtime.clock()):
            progress = self.progress.collect(self.step, waits=is_final)
        self._loss = progress.loss if progress.loss is not None else self._loss
        if self.group.is_rank_zero:
            progress = replace(
                progress, loss=self._loss, total_steps=self.total_steps, epoch=self.epoch, metrics=dict(self.metrics)
            )
            self._runtime.reporter.report_progress(progress, is_final=is_final)

    def stop(self) -> None:
        """End the group after the client has saved, because a rank received SIGTERM. Never returns."""
        stop_group(self._runtime, self, self._stopping_rank, self._save_before_stop)

    def _save_before_stop(self, is_exiting: bool) -> None:
        if is_exiting:
            self._finish_saving(is_result=False)
        if self._copies is not None:
            with suppress(RuntimeError, WorkerError):  # The checkpoint has this step too.
                self._copies.wait()

    def finish_steps(self) -> None:
        """Report the last step. From here on a failure restarts all ranks, so the weights may change. Collective."""
        if not self._has_finished_steps:
            self._report(is_final=True)
            self._check_replicas()
            self._publish_checks()
            if self._copies is not None:
                self._copies.wait()
            self._has_finished_steps = True
            self._end_recovery()
            self.heartbeat.enter(Phase.BETWEEN_STEPS)

    # Checkpoints

    @contextmanager
    def save(
        self, *, source: Path | None = None, is_finished: bool = False, at_sync_point: bool = False
    ) -> Iterator[Path | None]:
        """Yield a directory for the checkpoint of the current step, and commit it after the block. Collective.

        The directory is None if there is no usable volume. A checkpoint that fails is reported, and training continues.

        Args:
            source: Where the script's own save, inside the block, writes. Its errors are the script's and propagate.
            is_finished: Whether this is the result of the call.
            at_sync_point: Whether the client resumes from the last `end_step`, and not from the present moment.
        """
        group = self.group
        checkpoints = self.checkpoints
        phase = self.heartbeat.phase
        group.confirm_collectives()
        if not checkpoints.is_enabled:
            yield None
            return
        self.heartbeat.enter(Phase.SAVING)
        name = str(checkpoints.create_draft(self.step) or "").encode() if group.is_rank_zero else None
        draft = Path(name.decode()) if (name := group.broadcast_bytes(name)) else None
        self._write_error = None
        with self._gather_files(draft, source) as directory:
            with self.catch_write_errors() if source is None else ExitStack():
                yield directory
            if directory is not None:
                write_record = self._state.prepare_save(group, at_sync_point=at_sync_point)
                with self.catch_write_errors():
                    write_record(directory)
        group.confirm_collectives()  # Sharded weights are gathered inside the block.
        codes = group.all_gather_int((getattr(self._write_error, "errno", None) or -1) if self._write_error else 0)
        if draft is not None and group.is_rank_zero:
            self._commit(draft, self._write_error or _find_write_error(codes), source=source, is_finished=is_finished)
        self.heartbeat.enter(phase)

    @contextmanager
    def _gather_files(self, draft: Path | None, source: Path | None) -> Iterator[Path | None]:
        """Yield this pod's draft. Without a volume, move the new files to rank zero's pod afterward. Collective."""
        transfer = self._transfer
        job_dir = self.job_dir
        if transfer is None or draft is None or job_dir is None:
            yield draft
            return
        if self.group.rank >= self._runtime.config.rank_info.local_world_size:
            draft = job_dir / paths.CHECKPOINT_TRANSFERS / "draft"
            if self.owns_job_dir:
                shutil.rmtree(draft, ignore_errors=True)
                with self.catch_write_errors():
                    draft.mkdir()
        is_private = source is not None and source.resolve().is_relative_to(job_dir.resolve())
        before = list_signatures(source) if source is not None and is_private and self.owns_job_dir else {}
        is_private = all(self.group.all_gather_int(is_private))
        yield draft
        problem = transfer.gather(source, before) if source is not None and is_private else ""
        if problem := transfer.gather(draft) or problem:
            self._write_error = self._write_error or RuntimeError(problem)

    def _commit(
        self, draft: Path, problem: Exception | str | None, *, source: Path | None = None, is_finished: bool = False
    ) -> None:
        if problem is None and not digest_tensors(self._client.parameters())[1]:
            problem = "the weights are NaN or infinite"
        if problem is None:
            self.checkpoints.commit(draft, self.step, source=source, is_finished=is_finished)
        else:
            self.checkpoints.abandon(draft, self.step, problem)

    @contextmanager
    def catch_write_errors(self) -> Iterator[None]:
        """Let an error inside the block fail the current `save` instead of the script."""
        try:
            yield
        except Exception as error:
            if isinstance(error, StorageError) or is_peer_failure(error) or is_device_failure(error):
                raise
            self._record_write_error(error)

    def catch_collective_errors(self, draft: Path) -> AbstractContextManager[None]:
        """Do as `catch_write_errors` for a block that also communicates, or raise `StorageError`. Collective."""
        return catch_collective_errors(draft, self.group.world_size, self._record_write_error)

    def _record_write_error(self, error: Exception) -> None:
        logger.warning("this rank's files of step %d were not saved: %s", self.step, error)
        self._write_error = self._write_error or error.with_traceback(None)  # Its frames hold the gathered state.


def _find_write_error(codes: Sequence[int]) -> OSError | str | None:
    """Return the first error of a save, given each rank's errno, -1 for another error, or 0."""
    for rank, code in enumerate(codes):
        if code:
            message = f"rank {rank} could not write its files"
            return OSError(code, f"{message}: {os.strerror(code)}") if code > 0 else message
    return None


@contextmanager
def convert_to_recovery_error(problem: str) -> Iterator[None]:
    """Make all ranks restart from the checkpoint if the block fails for another reason than a peer's failure."""
    try:
        yield
    except Exception as error:
        if isinstance(error, RecoveryError) or is_peer_failure(error) or is_device_failure(error):
            raise
        raise RecoveryError(f"{problem}: {type(error).__name__}: {error}") from error


def write_state_file(directory: Path, state: Mapping[str, Any]) -> None:
    """Write nested tensors, numbers, strings, lists and dicts into a checkpoint."""
    packed = pack_state(state, sys.maxsize)
    assert packed is not None
    (directory / STATE_FILE).write_bytes(to_bytes(packed))


def read_state_file(directory: Path) -> dict[str, Any] | None:
    """Return what `write_state_file` wrote, or None if the checkpoint has no such file."""
    path = directory / STATE_FILE
    return unpack_state(from_bytes(path.read_bytes())) if path.exists() else None
