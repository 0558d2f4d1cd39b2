"""`TrainingSession`: protects one training call, and is driven by its client, such as the hooks of a framework.

It owns the order of a recovery, which the docstring of this package describes, and the work at each sync point.
"""

from __future__ import annotations

import inspect
import json
import logging
import signal
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor

from disttrain_contract.decode import build
from disttrain_contract.messages import RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import CallIdentity, FrameworkCheckpoints
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import LinkedGroup, link_ranks
from disttrain_runtime.errors import (
    LaunchError,
    PeerStoppedError,
    StateMismatchError,
    TrainingStopped,
    WorkerError,
    unwrap_checkpoint_error,
)
from disttrain_runtime.rank.connection import AgentConnection, Connection, connect
from disttrain_runtime.rank.heartbeat import track_compilation
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.rank.spare import wait_for_promotion
from disttrain_runtime.recovery.check import FIRST_REVIEWS, Protection
from disttrain_runtime.recovery.client import MemoryState, SessionClient, Start, SyncPoint, TrainingCall
from disttrain_runtime.recovery.find import StateFinder
from disttrain_runtime.recovery.flags import ControlFlags
from disttrain_runtime.recovery.keep import StepPhase, StepProtocol
from disttrain_runtime.recovery.leave import Survivor
from disttrain_runtime.recovery.load import StateRestorer
from disttrain_runtime.recovery.memory.copies import MemoryCopies
from disttrain_runtime.recovery.memory.pod import get_pod_memory
from disttrain_runtime.recovery.save import CheckpointSaver
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.weights import digest_tensors
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat.ddp import has_hook_state, skip_equal_broadcast

logger = logging.getLogger(__name__)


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
def _get_checkpoints(connection: Connection) -> FrameworkCheckpoints:
    configure_logging()
    track_compilation(connection.heartbeat)
    runtime = connection.runtime
    return FrameworkCheckpoints(runtime.config, runtime.reporter, is_cancelled=runtime.is_cancelled)


def _begin_call(connection: Connection, call: TrainingCall, group: Group) -> FrameworkCheckpoints:
    """Return the checkpoints of a script's next call. Collective."""
    checkpoints = _get_checkpoints(connection)
    # All ranks must choose the same directory.
    identity = build(CallIdentity, json.loads(group.broadcast_bytes(json.dumps(asdict(call.identity)).encode())))
    checkpoints.begin_call(identity, call.kept_checkpoints)
    checkpoints.join(connection.runtime.config)
    return checkpoints


class TrainingSession:
    """Recovers, saves, stops and reports one training call.

    The constructor is a collective. Inside `protect`, the client calls `track_state` when its objects are set up, loads
    the state and calls `restorer.confirm_restore`. It passes each step through `steps`, and then `run_sync_point`.

    Args:
        call: What is trained.
        connection: The default is that of a script, for which `connect_for_training` must have succeeded.
        checkpoints: The default is for the files of a framework.

    Attributes:
        group: The process group.
        heartbeat: Where the client records a phase that `steps` does not know.
        checks: Where the client records what it could not restore.
        checkpoints: The checkpoints on the volume.
        status: Takes notes and metrics.
        steps: Keeps the state of the last completed step.
        protection: Knows what a recovery would restore, and takes what the client knows to be lost.
        saver: Writes and commits the checkpoints.
        restorer: Provides the state in memory, and checks each load.
    """

    _client: SessionClient

    def __init__(
        self, call: TrainingCall, connection: Connection | None = None, checkpoints: CheckpointManager | None = None
    ) -> None:
        connection = connection or connect()
        assert connection is not None, "there is no agent"
        runtime = self._runtime = connection.runtime
        config = runtime.config
        self._call = call
        self._connection = connection
        self.heartbeat = connection.heartbeat
        self.heartbeat.enter(Phase.STARTING)
        self.checks = runtime.checks
        self.checks.reset()
        group = self.group = link_ranks(call.device)
        checkpoints = self.checkpoints = checkpoints or _begin_call(connection, call, group)
        state = self._state = CheckedState(
            call.device,
            config.identity.job_uid,
            self.checks,
            call.is_sharded,
            adds_optimizers=not call.saves_optimizers,
            num_shards=call.num_shards or 1,
        )
        # A single rank leaves nothing, but it may be what remains of a larger group.
        memory = get_pod_memory(runtime) if config.run.recovers_from_memory and not call.obstacle else None
        self._copies = MemoryCopies(runtime, group, call, checkpoints, state, memory)
        self.status = CallStatus(connection, group, call.identity.framework)
        # A reference cycle would keep the script's model in memory after the call, until a full garbage collection.
        session: TrainingSession = weakref.proxy(self)
        self.steps = StepProtocol(
            runtime,
            group,
            state,
            self._copies.load_history(),
            lambda step: session._request_flags(step),
            derives_seeds=call.is_task,
        )
        self.protection = Protection(runtime, group, call, checkpoints, state, self._copies, self.steps, self.status)
        self.saver = CheckpointSaver(
            runtime, group, checkpoints, state, lambda: session._list_replicated(), self.protection.review_before_save
        )
        self._finder = StateFinder(runtime, group, call, checkpoints, self._copies, self.saver.share_directory)
        self.restorer = StateRestorer(runtime, group, state, self._copies)
        if self._copies.buddies is not None:
            self._copies.buddies.is_being_saved = lambda: session.saver.is_writing
        if isinstance(group, LinkedGroup):  # After the collectives above, no rank is in an earlier call.
            group.links.close_retired_channels()

    @contextmanager
    def protect(
        self,
        client: SessionClient,
        named_checkpoint: Path | None = None,
        read_step: Callable[[Path], int] = lambda _: 0,
        *,
        own_step: int = 0,
    ) -> Iterator[Start]:
        """Yield the newest state of this call, from which the block trains. Collective.

        After the failure of a peer, this ends the process when the next group is ready to start.

        Args:
            client: The training call.
            named_checkpoint: The checkpoint from which the script asks to resume. That of rank zero counts.
            read_step: Returns the step of such a checkpoint.
            own_step: The step whose state the script has already loaded. Training goes on there if it is the newest.

        Raises:
            TrainingStopped: This rank or a peer received SIGTERM, or all ranks restart. The state has been saved if
                that was possible.
        """
        self._client = self.protection.client = weakref.proxy(client)
        runtime = self._runtime
        with ExitStack() as cleanup:
            cleanup.callback(self._release)
            cleanup.enter_context(_defer_sigterm_handler(runtime))
            cleanup.callback(self._wait_for_writes)
            cleanup.enter_context(patch_attribute(runtime, "on_blocked", self._give_up_grace_period))
            cleanup.enter_context(runtime.protect_results())
            try:
                with self._train(named_checkpoint, read_step, own_step) as start:
                    yield start
            except (TrainingStopped, KeyboardInterrupt):
                raise
            except BaseException as error:
                survivor = Survivor(
                    runtime, self._call, client, self.checkpoints, self.steps, self._copies, self.saver, self.protection
                )
                survivor.handle_failure(unwrap_checkpoint_error(error))
                raise
        if runtime.stop_requested:  # The next start finds the result, and runs the rest of the script.
            raise TrainingStopped

    @contextmanager
    def _train(self, named_checkpoint: Path | None, read_step: Callable[[Path], int], own_step: int) -> Iterator[Start]:
        self._runtime.start_recovering()
        self._runtime.handle_sigterm()
        self.protection.announce()
        self.protection.disable_snapshots()
        if self._copies.loss:
            self.status.add_note(self._copies.loss)
        start = self.restorer.set_start(self._finder.find(self._client, named_checkpoint, read_step, own_step))
        self._note_unused_state(start)
        self.steps.can_return = start.checkpoint is None and self.checkpoints.is_enabled
        self._connection.is_repeating_call = start.checkpoint is not None and start.checkpoint.is_finished
        self.steps.step = start.step
        self.heartbeat.enter(Phase.STARTING, start.step)
        self.status.progress.report_next_step(start.step)
        try:
            # Pretrained weights are equal from the start, and comparing them is faster than sending them.
            with skip_equal_broadcast(self._are_equal) if start.checkpoint is None else nullcontext():
                yield start
        except StateMismatchError as error:
            if start.checkpoint is not None and self.checks.is_pending:
                self.checkpoints.reject(start.checkpoint, str(error))
            raise
        self.finish_steps()
        if self.saver.has_shards:
            self.saver.wait()
        self.heartbeat.enter(Phase.SAVING)
        self.checkpoints.finish()
        self._copies.close()

    def _note_unused_state(self, start: Start) -> None:
        if (checkpoint := start.checkpoint) is None or checkpoint.is_finished or self._call.is_task:
            return
        if self._copies.has_other_call:
            self.status.add_note(
                "the state in memory was not used, because this training call was not recognized as the interrupted "
                "one. Keep its settings and the variables of the loops around it the same in each start"
            )
        if checkpoint.changed_settings:
            self.status.add_note(
                f"settings have changed ({checkpoint.changed_settings}), but the framework takes those of the "
                "optimizer, such as the learning rate, from the checkpoint"
            )

    def _release(self) -> None:
        self.heartbeat.mark_ended_call()
        self._end_steps()
        self._connection.release()
        self._state.release()
        if isinstance(self.group, LinkedGroup) and not self._copies.has_other_call:  # That state may be on its way.
            self.group.links.retire_channels(self.group.channel_id)

    def _end_steps(self) -> None:
        self.steps.finish()
        self._runtime.stop_recovering()
        self.protection.announce()
        self.heartbeat.enter(Phase.BETWEEN_STEPS)

    def _wait_for_writes(self) -> None:
        with suppress(Exception):
            self.checkpoints.wait()

    def _list_replicated(self) -> Sequence[Tensor]:
        return [] if self._call.is_sharded else self._client.list_weights()

    # What is protected

    def track_state(self, roots: StateRoots, *, captures_each_step: bool = False) -> None:
        """Carry the state that is reachable from `roots`. Call this after the set-up hooks. Collective.

        Args:
            roots: The model, the optimizers and the other objects.
            captures_each_step: Whether the client uses `save(at_sync_point=True)` even without `keeps_snapshots`.
        """
        self._state.track(roots, self.group.world_size)
        self.protection.start(captures_each_step=captures_each_step)

    def disable_snapshots(self, obstacle: str) -> None:
        """Give up the state of the last step for this call, and say why. All ranks must do so before the same step."""
        self.protection.disable_snapshots(obstacle)

    def refuse_independent_ranks(self, problem: str) -> None:
        """Raise `LaunchError` because the ranks do not average their gradients, unless the job has asked for that."""
        if not self._runtime.config.run.independent_workers:
            raise LaunchError(f"{problem}, or set spec.independentWorkers if that is intended")

    def pack_counters(self) -> bytes:
        """Return the smallest of the tracked values as they are now, for `restorer.preview`."""
        return self._state.carried.pack_counters()

    def find_lost_state(self) -> list[str]:
        """Return what has changed since the last sync point and cannot be undone, which rules out saving that point."""
        return self._state.carried.find_lost()

    # Sync points

    def _request_flags(self, step: int) -> ControlFlags:
        runtime = self._runtime
        if not self.steps.num_steps:
            self._copies.detach()
        flags = ControlFlags(
            stop=self.group.rank + 1 if runtime.stop_requested else 0,
            leave=runtime.is_superseded(),
            writing=self.saver.is_writing,
            uploading=self.saver.poll_shards(),
            check=self.protection.is_review_due(),
        )
        if not self.group.is_rank_zero:
            return flags
        now = runtime.clock()
        buddies = self._copies.buddies
        return replace(
            flags,
            save=self.checkpoints.is_due(step),
            report=self.status.progress.is_report_due(step, now),
            copy=buddies is not None and buddies.is_due(step, now),
        )

    def run_sync_point(self) -> ControlFlags:
        """Check and report the step if that is due, and return whether the client must now save or `stop`. Collective.

        Raises:
            PeerStoppedError: A rank must stop, and the others restart from memory without waiting for a checkpoint.
        """
        steps = self.steps
        protection = self.protection
        is_first_step = steps.num_steps == 1
        steps.compare_tracked_state()
        if steps.num_steps in FIRST_REVIEWS or steps.flags.check:
            protection.review()
        if is_first_step:
            protection.announce()
        is_restored = self.checks.is_pending
        if is_restored:
            self._publish_checks()
        flags = steps.flags
        if flags.writing:  # The files may be written from the last copy.
            flags = replace(flags, copy=False)
        elif not flags.uploading:
            self.saver.commit_shards()
        if flags.report or flags.stop:  # A new step completes a recovery, so it is reported after the checks.
            self.status.report(steps.step, is_final=bool(flags.stop))
        if is_first_step:
            self._copies.discard_earlier(is_restored=is_restored)
        if is_first_step or flags.report or flags.stop:
            protection.check_memory()
        self.heartbeat.enter(Phase.BETWEEN_STEPS)
        is_complete = not (self._call.is_sharded or self._call.has_rank_state)  # Or the rank could not save alone.
        if flags.stop and flags.leave and protection.waits_for_restart and is_complete:
            raise PeerStoppedError(f"rank {flags.stop - 1} was asked to stop after step {steps.step}")
        return flags

    @property
    def copies_shards(self) -> bool:
        """Whether `copy_shard` makes copies."""
        return self._copies.is_active

    def copy_shard(self, take_snapshot: Callable[[], Mapping[str, Any]], read_local: Callable[[], bytes]) -> None:
        """Copy the present state to the buddies, if no replica could stand in for this rank. Collective.

        Call this when `run_sync_point` asks for it and before each save, so that no copy is older than a checkpoint.
        """
        step = self.steps.step
        rank = self.group.rank
        self._copies.replicate(
            self._client, lambda: SyncPoint(step=step, snapshot=take_snapshot(), locals={rank: read_local()}), step
        )
        if self._copies.buddies is not None and self._copies.buddies.obstacle:
            self.protection.note_no_memory(self._copies.buddies.obstacle)

    def read_shard_copy(self) -> MemoryState | None:
        """Return what `copy_shard` has copied in this step, which stays as it is while `saver.is_writing`."""
        return self._copies.read_own_copy(self.steps.step)

    def _are_equal(self, tensors: Sequence[Tensor]) -> bool:
        digest = digest_tensors(tensors)[0]
        return sum(self.group.all_reduce_max([digest, -digest])) == 0

    def check_comm_hooks(self, model: torch.nn.Module) -> None:
        """Report the state of DDP's hooks. Call this after each step, because the first one may register them."""
        if not self.steps.num_steps and has_hook_state(model):
            lost = "the state of DDP's communication hook"
            self.protection.add_problem(lost, "Use a hook without state, such as bf16_compress_hook")
            if self.checks.is_pending:
                self.checks.add_not_restored(lost)

    def _publish_checks(self) -> None:
        if not self.restorer.is_confirmed:
            self.checks.add_unchecked("the state in a checkpoint that has no digests")
        if not self._call.checks_data_position:
            self.checks.add_unchecked("the data position and the other state that the integration restores itself")
        self.checks.publish(self.group)

    def stop(self) -> NoReturn:
        """End the group after the client has saved, because a rank received SIGTERM.

        Raises:
            TrainingStopped: This rank received it.
            PeerStoppedError: Another rank did.
        """
        runtime = self._runtime
        if self.saver.has_shards and not self._call.is_task:  # A task has decided how long it waits.
            self.saver.wait()
        if runtime.stop_requested or not self.protection.waits_for_restart or self.saver.is_spread:
            self.heartbeat.enter(Phase.SAVING)
            self.checkpoints.finish(is_result=False)
            if self.group.is_rank_zero:
                logger.info("stopped at step %d after SIGTERM", self.steps.step)
        if self._copies.buddies is not None:
            with suppress(RuntimeError, WorkerError):  # The checkpoint has this step too.
                self._copies.buddies.wait()
        if runtime.stop_requested:
            raise TrainingStopped
        rank = self.steps.flags.stop - 1
        raise PeerStoppedError(f"rank {rank} was asked to stop, so the group stopped at step {self.steps.step}")

    def finish_steps(self) -> None:
        """Report the last step. From here on a failure returns to a checkpoint, so weights may change. Collective."""
        if self.steps.phase is StepPhase.FINISHED:
            return
        if self.restorer.start.checkpoint is None:
            self._copies.detach()
        self.status.report(self.steps.step, is_final=True)
        if not self._call.is_task:  # A task compares them before its last callback, which may change some.
            self.protection.compare_replicas(is_final=True)
        self._publish_checks()
        if self._copies.buddies is not None:
            self._copies.buddies.wait()
        self._end_steps()

    def _give_up_grace_period(self) -> None:
        """Tell the agent if a blocked rank has nothing to save, as `_release` would. Control thread.

        gloo can lose a collective whose peer has died (docs/design/0018). The buddy copies outlive this process.
        """
        if not self.steps.keeps_snapshots and not self.checkpoints.is_writing:
            self.status.set_mode(RecoveryMode.CHECKPOINT if self.checkpoints.is_enabled else RecoveryMode.RESTART)


@contextmanager
def _defer_sigterm_handler(runtime: RankRuntime) -> Iterator[None]:
    """Restore the script's SIGTERM handler on exit, and call it if this rank has received the signal meanwhile.

    The handler runs last because it may end the process. Its exceptions are dropped, since `sys.exit(0)` would report
    interrupted training as a success, and an error would report an orderly stop as a failure.
    """
    handler = signal.getsignal(signal.SIGTERM) or signal.SIG_DFL
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        if runtime.stop_requested and callable(handler):
            try:
                handler(signal.SIGTERM, inspect.currentframe())
            except (SystemExit, KeyboardInterrupt):
                pass
            except Exception:
                logger.exception("the script's SIGTERM handler failed after training had stopped")
