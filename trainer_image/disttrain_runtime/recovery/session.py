"""`TrainingSession`: protects one training call, and is driven by its client, such as the hooks of a framework.

It owns the order of a recovery, which the docstring of this package describes.
"""

from __future__ import annotations

import inspect
import logging
import signal
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_contract.env import LaunchMode
from disttrain_contract.messages import REGISTER_STATE_FIX
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import FrameworkCheckpoints
from disttrain_runtime.checkpoint.framework.calls import normalize_identity
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import LinkedGroup, link_ranks
from disttrain_runtime.errors import (
    PeerGoneError,
    PeerStoppedError,
    PositionError,
    StateMismatchError,
    TrainingStopped,
    WorkerError,
    is_device_failure,
    is_peer_failure,
    unwrap_checkpoint_error,
)
from disttrain_runtime.rank import script_files, training_start
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.rank.connection import AgentConnection, Connection, connect
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.rank.heartbeat import track_compilation
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.rank.step_timer import TIMER, Part
from disttrain_runtime.rank.training_start import StartKind
from disttrain_runtime.recovery.checks.review import MAX_UNCHECKED_SKIPS, Reviewer
from disttrain_runtime.recovery.client import (
    Finished,
    FromCheckpoint,
    FromScript,
    FromSnapshot,
    SaveReason,
    SessionClient,
    Start,
    TrainingCall,
    get_checkpoint_path,
    is_from_memory,
)
from disttrain_runtime.recovery.damage.handler import FindingHandler
from disttrain_runtime.recovery.global_batch import GroupSizes
from disttrain_runtime.recovery.repeats.check import MEMORY_ROWS, VOLUME_ROWS, RepeatCheck
from disttrain_runtime.recovery.repeats.difference import DifferenceTest
from disttrain_runtime.recovery.repeats.history import StepHistory, VolumeHistory
from disttrain_runtime.recovery.restore.completeness import CompletenessGuard
from disttrain_runtime.recovery.restore.edits import OriginCheck, describe_program
from disttrain_runtime.recovery.restore.find import StateFinder, find_own_save
from disttrain_runtime.recovery.restore.lineage import encode_origin
from disttrain_runtime.recovery.restore.load import StateRestorer
from disttrain_runtime.recovery.restore.script_group import has_replaced_frozen_weights
from disttrain_runtime.recovery.saving.job_directory import open_job_directory
from disttrain_runtime.recovery.saving.save import CheckpointSaver, Draft
from disttrain_runtime.recovery.saving.script_save_meter import ScriptSaveMeter
from disttrain_runtime.recovery.script_strategy import Replicas, StrategyTarget
from disttrain_runtime.recovery.snapshots.pod import get_pod_memory
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.sync.actions import SyncActions
from disttrain_runtime.recovery.sync.lockstep import Lockstep, RanksSeparatedError
from disttrain_runtime.recovery.sync.points import SyncPoints
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.digests import compute_joint_checksum
from disttrain_runtime.system.patching import Feature, override_value
from disttrain_runtime.torch_compat.ddp import skip_equal_broadcast

logger = logging.getLogger(__name__)

COMMIT_SECONDS = 0.5
"""How long a rank whose peer has failed waits for a checkpoint that is being committed, if there is a snapshot."""


def connect_for_training(world_size: int | None = None) -> AgentConnection | None:
    """Return the connection to the agent, or None if a `TrainingSession` is not possible or not wanted.

    Args:
        world_size: The number of ranks according to the framework. Ranks that train independently get no session.
    """
    if not is_enabled(Feature.RECOVERY) or threading.current_thread() is not threading.main_thread():
        return None
    connection = connect()
    if connection is None or connection.is_taken_over:
        return None
    if world_size not in (None, connection.runtime.config.rank_info.world_size):
        return None
    _hide_peer_tracebacks(connection)
    return connection


@cache
def _hide_peer_tracebacks(connection: AgentConnection) -> None:
    # Below a launcher, the agent needs the tracebacks of all ranks to find the one that failed first.
    if connection.has_inherited_socket and connection.runtime.config.run.launch != LaunchMode.PER_POD:
        connection.runtime.hide_peer_tracebacks()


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
    identity = group.broadcast(normalize_identity(describe_program(call.identity)))
    checkpoints.begin_call(identity, call.kept_checkpoints)
    checkpoints.join(connection.runtime.config)
    return checkpoints


def _create_repeat_check(runtime: RankRuntime, group: Group, call: TrainingCall, attempt: str) -> RepeatCheck:
    config = runtime.config
    memory = volume = None
    if call.compares_steps:
        memory = StepHistory(Path(get_pod_memory(runtime).history_path), MEMORY_ROWS)
    if call.compares_steps and config.job_dir is not None:
        job_dir = Path(str(config.job_dir).removesuffix(config.run.stage))
        volume = VolumeHistory(job_dir, group.rank, VOLUME_ROWS)
    return RepeatCheck(runtime.checks, memory, volume, attempt, scope=f"{group.rank}/{group.world_size}")


class TrainingSession:
    """Recovers, saves, stops and reports one training call.

    The constructor is a collective. Inside `protect`, the client calls `read_position` to find its place,
    `track_state` when its objects are set up, and `restore`. In each step it calls `begin_step`, `end_step` and `sync`.

    Args:
        call: The description of the training call.
        connection: The default is a script's connection, for which `connect_for_training` must have succeeded.
        checkpoints: The default is for the files of a framework.
        group: The result of `link_ranks`, if the client has needed it to describe the call.

    Attributes:
        group: The process group.
        origins: Takes the settings of new optimizers before `restore`, and tells after it whether they take effect.
        checks: Where the client records the state that it could not restore.
        status: Takes phases, notes, metrics, and the state that a recovery would lose.
        sizes: Where a script's client reports the numbers of ranks that keep its global batch.
        restorer: Inside `protect`, offers parts of `restore` to a client that needs them earlier or again.
        replicas: Gives the ranks equal weights after local steps.
        stopper: Stops the call outside a sync point.
        directory: The job's directory, for a framework that keeps further files in it.
        is_dry_run: Whether the call precedes the interrupted one, has no state, and has made no step so far. Such a
            call is no part of the recovery, so it reports nothing. A loop that only tests a batch is an example.
    """

    restorer: StateRestorer

    def __init__(
        self,
        call: TrainingCall,
        connection: Connection | None = None,
        checkpoints: CheckpointManager | None = None,
        group: Group | None = None,
    ) -> None:
        connection = connection or connect()
        assert connection is not None, "there is no agent"
        runtime = self._runtime = connection.runtime
        self._call = call
        self._connection = connection
        self._heartbeat = connection.heartbeat
        self._heartbeat.enter(Phase.STARTING)
        self.checks = runtime.checks
        self.checks.reset()
        group = self.group = group or link_ranks(call.device)
        checkpoints = self._checkpoints = checkpoints or _begin_call(connection, call, group)
        state = self._state = CheckedState(
            call.device,
            runtime.config.identity.code_id,
            self.checks,
            call.is_sharded,
            adds_optimizers=not call.saves_optimizers,
            num_shards=call.num_shards or 1,
            # A snapshot may have been given up because the set-up has built other frozen weights.
            omits_frozen=not runtime.config.identity.source.drops_snapshot,
        )
        memory = self._memory = get_pod_memory(runtime)
        snapshots = self._snapshots = Snapshots(runtime, group, call, checkpoints, state, memory)
        self.status = CallStatus(connection, group, call.identity.framework, snapshots.describe, checkpoints)
        self._script_saves = ScriptSaveMeter(runtime.clock, self.status.log)
        self.sizes = GroupSizes(runtime, self.status)
        self._repeats = _create_repeat_check(runtime, group, call, state.attempt)
        self.directory = open_job_directory(runtime, group, checkpoints)
        self._saver = CheckpointSaver(runtime, group, checkpoints, state, self.directory)
        handler = FindingHandler(runtime, group, call, snapshots, checkpoints, self._saver)
        guard = self._guard = CompletenessGuard(runtime, checkpoints)
        state.encode_lineage = guard.encode_lineage
        self.origins = OriginCheck(runtime, group, call, checkpoints)
        guard.record_origin(encode_origin(self.origins.origin))
        self._reviewer = Reviewer(runtime, group, call, state, self._repeats, self.status, handler, guard)
        test = self._test = DifferenceTest(runtime, group, self._repeats, guard)
        self._lockstep = Lockstep(group, is_needed=isinstance(group, LinkedGroup) and not call.is_task)
        actions = SyncActions(runtime, group, checkpoints, snapshots, self._saver, self._reviewer, self.status, test)
        self._actions, self._point, self._points = actions, actions.point, SyncPoints(actions)
        self._point.before_barrier = self._lockstep.enter_barrier
        self.stopper = self._points.stopper
        self.replicas = Replicas(connection, actions)
        self._is_finished = self._is_edited = self.is_dry_run = False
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
        repeatable_steps: int = 0,
    ) -> Iterator[Start]:
        """Yield the newest state of this call, from which the block trains. Collective.

        After the failure of a peer, this ends the process if the next one can start from a snapshot.

        Args:
            client: The training call.
            named_checkpoint: The checkpoint from which the script asks to resume. Rank zero's argument counts.
            read_step: Returns the step of such a checkpoint.
            own_step: The step whose state the script has already loaded.
            repeatable_steps: Training goes on from `own_step` only if there is no snapshot, and the last checkpoint is
                more than this many steps older. Rank zero's argument counts.

        Raises:
            TrainingStopped: This rank or a peer received SIGTERM, or all ranks restart. The state has been saved if
                that was possible.
        """
        runtime, point = self._runtime, self._point
        with ExitStack() as cleanup:
            cleanup.callback(self._release)
            cleanup.enter_context(_defer_sigterm_handler(runtime))
            cleanup.callback(self._wait_for_writes)
            cleanup.enter_context(override_value(runtime, "on_stop", self._actions.requests.barriers.request))
            cleanup.enter_context(self._repeats.record_steps())
            cleanup.enter_context(self._reviewer.loss_scale.watch())
            try:
                runtime.handle_sigterm()
                self.replicas.create_strategy(self._call)
                self._actions.announce()
                if saved_step := find_own_save(named_checkpoint if self.group.is_rank_zero else None, read_step):
                    self.status.report_own_resume(saved_step)
                finder = StateFinder(
                    runtime, self.group, self._call, self._checkpoints, self._snapshots, self.directory.share
                )
                start = finder.find(client, named_checkpoint, read_step, own_step, repeatable_steps)
                sets_batch = isinstance(start, FromScript) or not (start.step or isinstance(start, Finished))
                if sets_batch and not (self._call.is_task or finder.may_be_dry_run):
                    self.sizes.wait_for_full_group()
                # A reference cycle would keep the model in memory after the call, until a full garbage collection.
                client = weakref.proxy(client)
                self.restorer = StateRestorer(self._snapshots, self.origins, client, start)
                self._points.begin(client, start.step)
                self._begin_checks(start, has_own_resume=finder.has_own_resume)
                self.is_dry_run = finder.may_be_dry_run
                target = StrategyTarget(client.list_wrappers, self._state.list_optimizers, point.before_barrier)
                cleanup.callback(script_files.current.end)
                lockstep: AbstractContextManager[None] = nullcontext()
                if self.replicas.arrivals is None:  # Local steps cannot go on without the runtime's collectives.
                    lockstep = self._lockstep.watch(lambda: (point.step, point.count))
                with self.replicas.strategy.apply(target, start.step), lockstep, self._train(start):
                    yield start
            except (TrainingStopped, KeyboardInterrupt):
                raise
            except BaseException as error:
                self._handle_failure(unwrap_checkpoint_error(error))
                raise
        if runtime.stop_requested:  # The next start finds the result, and runs the rest of the script.
            raise TrainingStopped

    def _begin_checks(self, start: Start, *, has_own_resume: bool) -> None:
        read_lineage = self.restorer.read_lineage if self.restorer.has_state else None
        call_number = self._checkpoints.call_number
        if is_from_memory(start) and self._snapshots.latest is not None:  # The volume has not been asked.
            call_number = self._snapshots.latest.call
        self._guard.begin(call_number, start.step, read_lineage)
        self._test.begin(start.step, has_own_resume=has_own_resume)
        if lost := self._guard.find_unnamed_loss():
            self.status.add_problem(lost, REGISTER_STATE_FIX)

    @contextmanager
    def _train(self, start: Start) -> Iterator[None]:
        self.checks.set_restored_step(start.step)
        if not self.is_dry_run:
            self.restorer.note_unused_state(self.status.add_note)
        self._connection.is_repeating_call = isinstance(start, Finished)
        self._heartbeat.enter(Phase.STARTING, start.step)
        self.status.progress.report_next_step(start.step)
        TIMER.start(self._call.device, self._connection.reporter.report_observation)
        try:
            # Pretrained weights are equal from the start, and comparing them is faster than sending them.
            are_equal = partial(_are_equal, self.group)
            with skip_equal_broadcast(are_equal) if isinstance(start, FromSnapshot) else nullcontext():
                yield
        except StateMismatchError as error:
            if get_checkpoint_path(start) is not None and self.checks.is_pending:
                digest = start.digest if isinstance(start, FromCheckpoint | Finished) else ""
                self._checkpoints.reject(digest, str(error))
            raise
        self.finish_steps()
        if not self.is_protecting:
            self._end_alone()
            return
        if self._saver.has_shards:
            self._saver.wait()
        self._snapshots.prepare_drop()
        self._heartbeat.enter(Phase.SAVING)
        self._checkpoints.finish()
        self._heartbeat.enter(Phase.REPORTING)
        has_no_result = self.group.is_rank_zero and self._checkpoints.committer.committed_step != self.step
        # Otherwise the script goes on, and may need the memory.
        if not all(self.group.all_reduce_max([has_no_result, self._runtime.stop_requested])):
            self._snapshots.close()

    def _end_alone(self) -> None:
        """Complete the work in the background that needs no barrier. The last snapshot stays for a recovery."""
        with suppress(PeerGoneError):
            self._snapshots.finish_copy()
            self._memory.wait(lambda: None)
        self._saver.cancel()
        self._heartbeat.enter(Phase.SAVING)
        self._checkpoints.finish(is_result=False)

    def _handle_failure(self, error: BaseException) -> None:
        """Report an error that ends the rank. Return if the script should see it."""
        runtime = self._runtime
        step = self.step or None  # It is also 0 until the state has been found.
        if runtime.stop_requested and is_peer_failure(error):
            raise TrainingStopped from None  # A peer was asked to stop too, and exited first.
        if isinstance(error, PositionError) and (state := self._guard.describe_lost_position(error.problem)):
            error.state = state
            runtime.exit_with_failure(error, step)  # The script's handlers could save a state without its position.
        if self._guard.is_active and isinstance(error, Exception) and not is_peer_failure(error):
            self._guard.explain_failure(self.restorer.list_incomplete)
        if isinstance(error, PeerStoppedError):
            runtime.report_failure(error, step)
            raise TrainingStopped from None
        if is_peer_failure(error) and self._snapshots.latest is not None:
            with suppress(Exception):
                self._checkpoints.committer.wait_briefly(COMMIT_SECONDS)
            runtime.exit_with_failure(error, step)
        if isinstance(error, WorkerError) or is_device_failure(error):  # A script may handle any other error.
            self._wait_for_writes()
            runtime.report_failure(error, step)

    def _release(self) -> None:
        self.stopper.cancel()
        self._guard.release()
        self._snapshots.abandon_copy()
        self._saver.cancel()  # After an error, nothing would commit the shards, and the exit would wait for them.
        self._reviewer.detector.trace.stop()
        TIMER.stop()
        self._heartbeat.mark_ended_call()
        if self._is_finished:  # After an error, the snapshot is still the source of a recovery.
            self._actions.announce(is_training=False)
            if not self._snapshots.has_other_call:  # The snapshot of a later call covers the set-up of that call.
                self._heartbeat.mark_finished_training()
        self._heartbeat.enter(Phase.BETWEEN_STEPS)
        if self.step:
            self._connection.has_trained = True
        self._connection.release()
        self._state.release()
        if isinstance(self.group, LinkedGroup) and not self._memory.is_inherited:  # Or its fetch may need them.
            self.group.links.retire_channels(self.group.channel_id)

    def _wait_for_writes(self) -> None:
        with suppress(Exception):
            self._checkpoints.committer.wait_unless_hanging()

    # Restoring

    def read_position(self) -> Mapping[str, Any] | None:
        """Return `Capture.position`, or None unless the start is a snapshot or a verified checkpoint. Collective.

        The later a client calls this, the more of its set-up overlaps with the transfer between the pods.
        """
        return self.restorer.read_position()

    def track_state(self, roots: StateRoots) -> None:
        """Carry the state that is reachable from `roots`. Call this after the set-up hooks. Collective."""
        call = self._call
        world_size = self.group.world_size
        is_restored = self.restorer.has_state
        training_start.announce(StartKind.RESTORED if is_restored else StartKind.NOT_RESTORED)
        call_id = self._snapshots.owner ^ self._memory.group_id  # Another call of another start may have this owner.
        script_files.current.begin(self.step, self.status.add_note, call_id=call_id, is_restored=is_restored)
        self.restorer.put_back_files()
        if strategy_state := self.replicas.strategy.track_state():
            roots = replace(roots, objects={**roots.objects, **strategy_state})
            if isinstance(self.restorer.start, FromScript) and self.step:
                self.checks.add_not_restored(
                    "the state of spec.strategy, which the script's own checkpoint lacks", kind=Deviation.CHOSEN
                )
        self._state.track(roots, world_size)
        self._guard.carried = self._state.carried
        if call.is_sharded:
            num_shards = call.num_shards or self._point.client.count_shards(world_size)
            self._snapshots.num_shards = self._reviewer.num_shards = num_shards
        is_built = self._snapshots.is_enabled and not is_restored
        if is_built and not self.group.all_reduce_max([has_replaced_frozen_weights()])[0]:
            self._state.record_frozen()

    def restore(self) -> None:
        """Have the client load its state, add the optimizers and the tracked state, and check all of it. Collective.

        Raises:
            StateMismatchError: The load has not reached the live objects.
        """
        self.restorer.restore()
        self.restorer.check_origin(None)  # A state without a record has not been checked yet.
        self._guard.record_origin(encode_origin(self.origins.origin))
        if self.replicas.strategy.has_other_replicas:
            lost = "the replicas of the local steps (a worker had another number of ranks)"
            self.checks.add_not_restored(lost, kind=Deviation.CHOSEN)
        self.restorer.restore_files()
        is_plain = self._runtime.config.identity.source.is_incomplete  # The next steps then have other batches.
        self._guard.inherit(self._state.restored_lineage)
        can_compare = self.origins.report(self.step)
        self._guard.expect_samples(is_same_program=can_compare)
        attempt = self._state.restored_attempt if can_compare and not (is_plain or self._is_edited) else ""
        was_damaged = self.step < self._runtime.config.identity.damaged_step
        self._repeats.start_comparison(attempt, self.step, self._point.client.list_weights, was_damaged=was_damaged)
        self._reviewer.record_start(self._point.client, self.step)

    def report_edit(self, description: str) -> None:
        """Report an edit, as a noun phrase, with which the repeated steps must differ. They are then not compared."""
        self.checks.add_change(description)
        self._is_edited = True
        self._repeats.cancel_comparison()

    def disable_snapshots(self, obstacle: str) -> None:
        """Take no more snapshots in this call, and say why. All ranks must do so before the same sync point."""
        self._snapshots.disable(obstacle)
        self._actions.announce()

    # Steps

    @property
    def step(self) -> int:
        """The number of completed steps."""
        return self._point.step

    @property
    def is_protecting(self) -> bool:
        """Whether the ranks still meet at sync points. If not, the client must start no collective on `group`."""
        return not self._lockstep.has_separated

    def begin_step(self) -> None:
        """Start a step, before its data is loaded."""
        self._lockstep.has_left = False
        self._guard.begin_step()
        self._repeats.begin_step()
        self._reviewer.begin_step(self._point.client)
        self._heartbeat.enter(Phase.LOADING, self.step)
        self._heartbeat.enter(Phase.SYNCHRONIZING)  # Frameworks communicate while they load data.

    def end_step(self, step: int) -> None:
        """Count `step` steps as completed, after the optimizer's update. Only local steps communicate here."""
        if self.replicas.strategy.has_local_steps:
            self._heartbeat.enter(Phase.EXCHANGING)
        self.replicas.strategy.end_step()
        if self.is_dry_run:
            self.is_dry_run = False
            self._checkpoints.report_deferred_restore()
            self.restorer.note_unused_state(self.status.add_note)
        self._point.step = step
        self._guard.end_step(step, self.status.total_steps)
        TIMER.end_step(step)
        script_files.current.end_step(step)
        optimizers = self._state.optimizers
        rates = optimizers.list_learning_rates() if optimizers is not None else ()
        self._repeats.end_step(step, rates, self._point.client.list_weights)
        self._reviewer.end_step(self._point.client, step)
        self._heartbeat.enter(Phase.COORDINATING, step)
        self._heartbeat.announce_step(step)

    def end_epoch(self) -> None:
        """Note that this rank may leave the loop now, and average the replicas after local steps."""
        self._lockstep.has_left = True
        self.replicas.end_epoch()

    def check_skipped_updates(self) -> None:
        """Look for a collapsed loss scale, in a client for which a skipped update is not a step and has no sync point.

        Collective once the scale has collapsed. Ranks that count the same steps also skip the same updates.
        """
        if not self.is_protecting:
            return
        if self._reviewer.loss_scale.num_updates > MAX_UNCHECKED_SKIPS:
            self._snapshots.finish_copy()
        self._reviewer.check_skipped_updates(self._point.client, self.step)

    def sync(
        self,
        *,
        script_saves: bool = False,
        is_last: bool = False,
        needs_snapshot: bool = False,
        postpones: bool = False,
    ) -> None:
        """Pass a point at which training could resume. Take a snapshot, save, report or stop there if that is due.

        Collective, but at most points it waits for neither a peer nor the device.

        Args:
            script_saves: Whether `save_with_script` follows for this step, and takes the place of a periodic save.
            is_last: Whether training ends here, so that the result is saved next.
            needs_snapshot: Whether something follows after which the steps so far should not be repeated.
            postpones: Whether a snapshot, a checkpoint or a stop should wait for the next point. One rank may ask so.

        Raises:
            TrainingStopped: See `Stopper.stop`.
            PeerStoppedError: Likewise.
        """
        with suppress(RanksSeparatedError):
            self._lockstep.check()
            try:
                # The work for snapshots and checkpoints differs between the ranks, so it must not count as computing.
                TIMER.run(
                    Part.WAIT,
                    self._points.run,
                    script_saves=script_saves,
                    is_last=is_last,
                    needs_snapshot=needs_snapshot,
                    postpones=postpones,
                )
            except PeerGoneError:
                self._lockstep.check()  # A rank that has left may also have exited.
                raise
            return
        self._continue_alone()
        if self._runtime.stop_requested:
            raise TrainingStopped

    def _continue_alone(self, *, is_final: bool = False) -> None:
        self._test.decide_alone(self.step)
        if is_final or self._connection.has_separated:  # A faster rank may only have been first to end the last step.
            self.status.add_note(
                f"{self._lockstep.describe()}, so the rest of this training gets no snapshots and no checkpoints. "
                "Give all ranks the same number of steps to protect it"
            )
        self._connection.has_separated = True
        self.status.report_alone(self.step, is_final=is_final)
        self._heartbeat.enter(Phase.BETWEEN_STEPS)

    def request_save(self, *, is_snapshot_enough: bool = False) -> None:
        """Ask for a checkpoint at one of the next sync points, after one of the script's. A single rank may do so."""
        self._points.request_save(is_snapshot_enough=is_snapshot_enough)

    def save(self, reason: SaveReason, *, is_exhausted: bool = False) -> None:
        """Write a checkpoint now. Collective.

        Args:
            reason: All but the result are preceded by a snapshot.
            is_exhausted: Whether the loop has reached its end, so that a longer one can continue from the result.
        """
        if is_exhausted:
            self._checkpoints.mark_exhausted()
        if reason is SaveReason.RESULT and not self._is_finished:
            self.check_last_step()
        if self.is_protecting:
            self.stopper.cancel()  # The next sync point stops again.
            self._actions.save(reason)

    def save_with_script(self, source: Path) -> AbstractContextManager[Draft | None]:
        """Make a checkpoint of the script's save to `source` inside the block, and take a snapshot. Collective.

        The block gets a draft for further files, or None without a finite state or a usable volume. Its errors are the
        script's.
        """
        self.stopper.cancel()
        return self._actions.save_with_script(source)

    def measure_script_save(self, setting: str) -> AbstractContextManager[None]:
        """Time a save of the script, and name the `setting` that turns them off if they are costly, unless it is ""."""
        return self._script_saves.measure(setting if self._checkpoints.is_enabled else "")

    def count_earlier_write(self, draft: Draft, seconds: float) -> None:
        """Add the time in which an earlier process has written a draft's files to the duration of that save.

        The interval of the checkpoints and the plan of a stop depend on that duration.
        """
        if self.group.is_rank_zero:
            self._checkpoints.committer.backdate_draft(draft.path, seconds)

    def check_last_step(self, *, is_final: bool = True) -> None:
        """Look for damage after the last step. If `is_final`, a hook may have changed a single rank. Collective."""
        self.stopper.cancel()
        self._guard.check()
        self.replicas.wait_for_last_step()
        if not self._lockstep.reach_end():
            return
        self._test.advance(self.step, must_decide=True)
        self.replicas.average()
        self._snapshots.finish_copy()
        self.group.wait_for_device()
        self._reviewer.check_state(self._point.client, self.step, is_final=is_final)

    def finish_steps(self) -> None:
        """Check and report the last step, after which the script may change the weights. Collective."""
        if self._is_finished:
            return
        self._guard.check()
        if not self._lockstep.reach_end():
            self._continue_alone(is_final=True)
        elif not self.is_dry_run:
            self.check_last_step()
            self.status.report(self.step, is_final=True)
            self._repeats.report_progress(is_final=True)
            self._reviewer.publish_checks()
        self._is_finished = True
        self._heartbeat.enter(Phase.BETWEEN_STEPS)


def _are_equal(group: Group, tensors: Sequence[Tensor]) -> bool:
    digest = compute_joint_checksum(tensors)
    return sum(group.all_reduce_max([digest, -digest])) == 0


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
