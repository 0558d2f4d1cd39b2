"""`TrainingSession`: protects one call of a framework's `train()` or `fit()`, and is driven from the framework's hooks.

Every recovery is a restart:

1. In each step, a rank keeps its state of the last completed step (`steps`).
2. After a failure, a drain or a resize, a survivor leaves that state in its agent's memory, and exits (`copies`). If
   it does not fit, or if the pod must stop, the survivor writes a checkpoint instead (`saving`).
3. All ranks start again, and run the script from the top.
4. Each loads the newest complete state from memory or from a checkpoint, and compares it with the record (`restore`).

`protection` tests before any failure that this would work.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor

from disttrain_contract.messages import RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import FrameworkCheckpoints
from disttrain_runtime.distributed.group import is_group_aborted
from disttrain_runtime.distributed.linked_group import link_ranks
from disttrain_runtime.errors import (
    FencedError,
    LaunchError,
    PeerStoppedError,
    RecoveryError,
    StateMismatchError,
    TrainingStopped,
    WorkerError,
    is_device_failure,
    is_device_lost,
    is_peer_failure,
    unwrap_checkpoint_error,
)
from disttrain_runtime.rank.connection import AgentConnection, connect
from disttrain_runtime.rank.heartbeat import track_compilation
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.rank.spare import wait_for_promotion
from disttrain_runtime.recovery.client import SessionClient, Start, SyncPoint, TrainingCall
from disttrain_runtime.recovery.consistency import digest_tensors
from disttrain_runtime.recovery.coordinator import ControlFlags
from disttrain_runtime.recovery.copies import MemoryCopies
from disttrain_runtime.recovery.loop import defer_sigterm_handler
from disttrain_runtime.recovery.pod_memory import get_pod_memory
from disttrain_runtime.recovery.protection import FIRST_REVIEWS, Protection
from disttrain_runtime.recovery.restore import StateRestorer
from disttrain_runtime.recovery.saving import CheckpointSaver
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.steps import StepPhase, StepProtocol
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat.ddp import has_hook_state, skip_equal_broadcast

logger = logging.getLogger(__name__)

COMMIT_SECONDS = 0.5
"""How long a restart waits for a checkpoint that is being committed. The next group saves again if it is given up."""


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

    The constructor is a collective. Inside `protect`, the client calls `track_state` when its objects are set up, loads
    the state and calls `restorer.confirm_restore`. It passes each step through `steps`, and then `run_sync_point`.

    Attributes:
        group: The process group.
        heartbeat: Where the client records a phase that `steps` does not know.
        checks: Where the client records what it could not restore.
        checkpoints: The checkpoints on the volume.
        status: Takes notes and metrics.
        steps: Keeps the state of the last completed step.
        protection: Knows what a recovery would restore, and takes what the client knows to be lost.
        saver: Commits the framework's checkpoints.
        restorer: Provides the state in memory, and checks each load.
    """

    _client: SessionClient

    def __init__(self, call: TrainingCall) -> None:
        connection = connect()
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
        checkpoints = self.checkpoints = _get_checkpoints(connection)
        data = int(group.broadcast_bytes(str(call.identity.data).encode()))  # All ranks must choose the same directory.
        checkpoints.begin_call(replace(call.identity, data=data), call.kept_checkpoints, call.adapts_interval)
        checkpoints.join(config)
        state = self._state = CheckedState(
            call.device,
            config.identity.job_uid,
            self.checks,
            call.is_sharded,
            adds_optimizers=not call.saves_optimizers,
        )
        # A single rank leaves nothing, but it may be what remains of a larger group.
        memory = get_pod_memory(runtime) if config.run.in_process_recovery and not call.obstacle else None
        self._copies = MemoryCopies(runtime, group, checkpoints, state, memory)
        self.status = CallStatus(connection, group, call.identity.framework)
        self.steps = StepProtocol(runtime, group, state, self._copies.load_history(), self._request_flags)
        self.protection = Protection(runtime, group, call, checkpoints, state, self._copies, self.steps, self.status)
        self.saver = CheckpointSaver(
            runtime, group, checkpoints, state, self._list_replicated, self.protection.review_before_save
        )
        self.restorer = StateRestorer(runtime, group, checkpoints, state, self._copies, self.saver)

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
        self._client = self.protection.client = client
        runtime = self._runtime
        with ExitStack() as cleanup:
            cleanup.callback(self._release)
            cleanup.enter_context(defer_sigterm_handler(runtime))
            cleanup.callback(self._wait_for_writes)
            cleanup.enter_context(patch_attribute(runtime, "on_blocked", self._give_up_grace_period))
            cleanup.enter_context(runtime.protect_results())
            try:
                with self._train(named_checkpoint, read_step, own_step) as start:
                    yield start
            except (TrainingStopped, KeyboardInterrupt):
                raise
            except BaseException as error:
                self._handle_failure(unwrap_checkpoint_error(error))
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
        start = self.restorer.find_start(named_checkpoint, read_step, own_step)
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
        self.heartbeat.enter(Phase.SAVING)
        self.checkpoints.finish()
        self._copies.close()

    def _release(self) -> None:
        self.heartbeat.mark_ended_call()
        self._end_steps()
        self._connection.release()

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
            check=self.protection.is_review_due(step),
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
        if flags.report or flags.stop:  # A new step completes a recovery, so it is reported after the checks.
            self.status.report(steps.step, is_final=bool(flags.stop))
        if is_first_step:
            self._copies.discard_earlier(is_restored=is_restored)
        if is_first_step or flags.report or flags.stop:
            protection.check_memory()
        self.heartbeat.enter(Phase.BETWEEN_STEPS)
        if flags.stop and flags.leave and protection.waits_for_restart:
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
        if runtime.stop_requested or not self.protection.waits_for_restart:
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
        self.protection.compare_replicas(is_final=True)
        self._publish_checks()
        if self._copies.buddies is not None:
            self._copies.buddies.wait()
        self._end_steps()

    # After a failure

    def _handle_failure(self, error: BaseException) -> None:
        """Leave the state if it is still of use, and exit. Return if the script should see the error."""
        runtime = self._runtime
        if isinstance(error, Exception) and self._is_survivor(error):
            try:
                self._leave_state(error)
            except RecoveryError as lost:
                runtime.report_failure(lost, self.steps.step)
                raise
            if not runtime.stop_requested:  # The agent would take the exit for a failure of the script.
                runtime.report_failure(error, self.steps.step)
            raise TrainingStopped from None
        if runtime.stop_requested and is_peer_failure(error):
            raise TrainingStopped from None  # A peer was asked to stop too, and exited first.
        self._wait_for_writes()
        if isinstance(error, WorkerError) or is_device_failure(error):  # The script may handle any other error.
            runtime.report_failure(error, self.steps.step)
        if isinstance(error, PeerStoppedError):
            raise TrainingStopped from None

    def _is_survivor(self, error: Exception) -> bool:
        if self.protection.mode in (RecoveryMode.CHECKPOINT, RecoveryMode.RESTART) or is_device_lost(error):
            return False
        if isinstance(error, PeerStoppedError):
            return self.protection.waits_for_restart  # Otherwise the group has saved this step.
        return is_peer_failure(error) or is_device_failure(error) or is_group_aborted()

    def _leave_state(self, error: Exception) -> None:
        """Leave the group, and put the last completed step where the next processes find it.

        Raises:
            RecoveryError: The interrupted step has changed something that cannot be undone.
        """
        runtime = self._runtime
        is_cause = not (is_peer_failure(error) or is_group_aborted() or runtime.must_restart)
        if is_cause:  # This must reach the agent before the errors that the abort raises on the other ranks.
            logger.warning("this rank failed in NCCL", exc_info=error)
            runtime.report_group_aborted(error, self.steps.step, None)
        runtime.leave_failed_group()
        if self._copies.buddies is not None:
            self._copies.buddies.cancel()
        try:
            point = self.steps.roll_back()
        finally:
            self._copies.leave_rank_file(self.steps)
        if not is_cause and not runtime.stop_requested:
            runtime.report_group_aborted(error, self.steps.step, point.step if point is not None else None)
        # A step whose checks are still pending may be wrong, and the source of this group is still there.
        if point is None or self.checks.is_unverified(point.step):
            return
        is_kept = (self._call.is_sharded or not runtime.is_stopping_pod) and self._copies.leave(
            self._client, point, self.steps
        )
        # An earlier call that has to train again would drop the state of this one from memory.
        is_safe = is_kept and not (self.checkpoints.is_enabled and self.checkpoints.has_unsaved_call)
        if is_safe and self.protection.waits_for_restart and runtime.wait_for_restart():
            with suppress(Exception):
                self.checkpoints.wait_briefly(COMMIT_SECONDS)
            runtime.exit_for_restart()
        self._save_without_group(point)

    def _save_without_group(self, point: SyncPoint) -> None:
        self.heartbeat.enter(Phase.SAVING)
        try:
            self.checkpoints.wait()
            if not self._call.is_sharded and self.checkpoints.is_enabled:
                self._write_without_group(point)
            config = self._runtime.config
            if self._runtime.is_stopping_pod or config.run.checkpoint.is_remote_only:  # Or the next rank zero uploads.
                self.checkpoints.finish(is_result=False)
        except FencedError:
            pass  # A newer group continues without this rank.
        except Exception:  # This must not take the place of the failure that the rank reports.
            logger.exception("step %d could not be saved without the other ranks", point.step)

    def _write_without_group(self, point: SyncPoint) -> None:
        try:
            states = self._copies.collect_states(self.steps, point)
        except RecoveryError as lost:
            logger.info("this rank does not save step %d, because %s", point.step, lost)
            return

        def write(directory: Path) -> None:
            self._state.write_all_ranks(directory, states, self.group.rank, point.revision)
            locals_ = {rank: state.local for rank, state in enumerate(states)}
            self._client.write_checkpoint(directory, replace(point, locals=locals_))

        self.saver.save_without_group(point.step, write)

    def _give_up_grace_period(self) -> None:
        """Tell the agent if a blocked rank has nothing to save, as `_release` would. Control thread.

        gloo can lose a collective whose peer has died (docs/design/0018). The buddy copies outlive this process.
        """
        if not self.steps.keeps_snapshots and not self.checkpoints.is_writing:
            self.status.set_mode(RecoveryMode.CHECKPOINT if self.checkpoints.is_enabled else RecoveryMode.RESTART)
