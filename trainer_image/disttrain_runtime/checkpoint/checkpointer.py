"""`Checkpointer`, through which the recovery engine restores, schedules and saves checkpoints.

Rank zero owns the volume: it finds the checkpoint to restore and commits new ones. If the state is fully replicated, it
also writes them alone. Otherwise saving is collective: each rank writes its shard into a shared draft, and rank zero
commits the draft once the control flags show that no rank is still writing.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from disttrain_contract.messages import Checkpoint, CheckpointProblem, Restore
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint import emergency, space
from disttrain_runtime.checkpoint.buffers import Constants, ExistingCopy
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION
from disttrain_runtime.checkpoint.loading import (
    BroadcastLoader,
    LazyLoader,
    Loader,
    Restored,
    broadcast_checkpoint,
    repair,
)
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata, ExpectedCheckpoint
from disttrain_runtime.checkpoint.pod_transfer import open_transfer
from disttrain_runtime.checkpoint.saver import SaveEvent, Saver
from disttrain_runtime.checkpoint.search import SearchResult
from disttrain_runtime.checkpoint.sharded import ShardedSave, ShardedTarget, make_draft_name
from disttrain_runtime.checkpoint.state import RECORD_KEY, CheckpointableState
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.writer import commit_orphaned_drafts, convert_os_errors, make_checkpoint_event
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import STAYED_FULL, StorageError
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.serialization.tensor_file import write_full_model
from disttrain_runtime.system.schedule import StepTime

logger = logging.getLogger(__name__)

BEST_LONG_WAIT_SECONDS, BEST_SHORT_WAIT_SECONDS = 60.0, 0.5
"""How long the best evaluation waits for the previous save: at most, and when it has recently waited long."""


class Checkpointer:
    """The checkpoints of one rank, across process groups. Without a volume it saves nothing."""

    def __init__(
        self,
        config: WorkerConfig,
        state: CheckpointableState,
        reporter: Reporter,
        heartbeat: Heartbeat,
        record_state: Callable[[bool], Mapping[str, Any]] = lambda _: {},
        is_cancelled: Callable[[], bool] = lambda: False,
        copy_shard: Callable[[], ExistingCopy | None] = lambda: None,
    ) -> None:
        """Record the fingerprint of `state`. Buffers that a model creates in its first forward pass must exist.

        `record_state` returns the entry `RECORD_KEY`, given whether this rank saves in the place of rank zero.
        `copy_shard` runs on all ranks before a collective save. Its result must not change while `is_writing_shard`.
        """
        self._copy_shard = copy_shard
        self._record_state = record_state
        self.loaded_record: Mapping[str, Any] | None = None
        """That entry of the checkpoint that `restore` has loaded, or None if it has found no checkpoint."""
        self.loaded_world_size: int | None = None
        """The size of the group that wrote that checkpoint. Only rank zero knows it."""
        self._config = config
        self._state = state
        self._reporter = reporter
        self._heartbeat = heartbeat
        self._store = CheckpointStore(config, reporter, is_cancelled)
        self._loaded_digest = ""
        """The digest of the checkpoint that the current group has loaded, if it has loaded one."""
        self._saved_step = 0
        self._restored_step: int | None = None
        self._sampling = state.sampling()
        self._fingerprint = state.fingerprint()
        self._saver: Saver | None = None
        self._next_long_wait = 0.0
        """Before this time, the best evaluation gets only the short wait."""
        self._known_steps: set[int] | None = set()
        """The steps known to have been on the volume, or None if it has not answered yet. The best is still there."""
        self._prepared = False
        self._shard_saver: Saver | None = None
        """Writes this rank's shard in a collective save, and never commits."""
        self._sharded_save: ShardedSave | None = None
        """The collective save in progress."""
        self._store.protect_script_saves(lambda: None)

    def join(self, group: Group, identity: JobIdentity) -> None:
        """Attach to a new process group. Either `restore` or `resume` must follow."""
        self.wait_for_copy()  # A rollback or a load may overwrite what is being copied.
        self._group = group
        self._identity = identity
        self._loaded_digest = ""
        self.loaded_record = None
        self.loaded_world_size = None
        self._store.join(identity, is_rank_zero=group.is_rank_zero)
        self._transfer = open_transfer(self._config, group, self._heartbeat)
        if not group.is_rank_zero:
            self._drop_saver()
        if self._store.is_remote_only and self._sharded_save is not None:  # The new group cannot gather its shards.
            self._store.volume.try_discard(self._store.volume.draft_path(self._sharded_save.name))
        if not group.is_rank_zero or self._store.is_remote_only:
            self._sharded_save = None

    @property
    def last_saved_step(self) -> int:
        """The latest step that this rank knows to be on the volume."""
        return max(self._saved_step, self._saver.committed_step or 0) if self._saver is not None else self._saved_step

    def resume(self, step: int, source: str) -> None:
        """Continue with state from surviving ranks. Rank zero claims the volume, which fences older incarnations."""
        if not self._group.is_rank_zero:
            return
        if self._saver is None and self._config.job_dir is not None:
            self._make_saver(self._store.inherit(step), committed=None, rejected=())
        if self._saver is not None:
            if self._saver.claim(self._store.holder) and self._known_steps is None and not self._store.is_remote_only:
                self._known_steps = self._saver.steps()
            if self._saver.committed_step is not None:
                self._store.upload(self._saver.committed_step)
        self._reporter.report_restore(Restore(step=step, source=source))

    def restore(self, now: float) -> int:
        """Load the latest valid checkpoint, or else the initial state, and return its step. Collective."""
        self._finish_save()  # Surviving ranks may still be writing the very checkpoint that is needed.
        restored = self._open_and_restore()
        if restored.state is None:
            self._state.broadcast_initial_state()
            if restored.is_repairable and self._state.is_sharded:  # Only now does a shard have its frozen parameters.
                self._repair_shared_files()
                self._group.barrier()
                restored = self._open_and_restore()
        if restored.state is None and restored.is_repairable:  # A start at step 0 would delete those checkpoints.
            raise StorageError(
                "training was not started, because the checkpoints share a damaged file of frozen parameters, and "
                f"the model's own cannot replace it ({'; '.join(restored.message.skipped)}). Resume with the original "
                "frozen weights and number of shards, or set spec.checkpoint.resume to Never to start at step 0"
            )
        if restored.state is not None:
            self._loaded_digest = restored.message.digest
            self.loaded_record = restored.state.pop(RECORD_KEY, {})
            self._state.load_checkpoint_state(restored.state)
            self._restored_step = restored.message.step
        self._store.last_save = StepTime(restored.message.step, now)
        self._saved_step = restored.message.step
        if self._group.is_rank_zero:
            self._reporter.report_restore(restored.message)
        return restored.message.step

    def reject_loaded(self, reason: str) -> None:
        """Make this job skip the checkpoint that the current group has loaded, if any. See `CheckpointStore.reject`."""
        if self._loaded_digest:
            self._store.reject(self._loaded_digest, reason)

    @property
    def fence(self) -> Fence | None:
        """Rank zero's claim on the job directory. It is None on other ranks and without a volume."""
        return self._store.fence

    def protect_best(self, best: Sequence[int], step: int) -> None:
        """Keep retention from deleting the checkpoint with the best evaluation.

        Args:
            best: Steps from best to worst. The first one that is on the volume is kept.
            step: The current step, which may be about to be saved.
        """
        if self._saver is not None:  # If the current step fails to save, the next best stays.
            self._saver.best_steps = tuple(s for s in best if s == step or self.has_checkpoint(s))
            self._store.best_steps = self._saver.best_steps
            self._protect_script_saves()

    def save_best(self, step: int, now: float, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Save the step with the best evaluation, unless the volume stays busy or `is_cancelled`. Collective."""
        is_missing = self._saver is not None and self._latest_step != step
        if self.is_collective:
            is_missing = bool(self._group.all_reduce_max([is_missing])[0])
        if is_missing and self._wait_until_idle(step, now, is_cancelled):
            self.save(step, now)

    def has_checkpoint(self, step: int) -> bool:
        """Return whether `step` is on the volume or being written. Without a volume, every step counts."""
        return (
            self._saver is None or self._known_steps is None or step in self._known_steps or step == self._latest_step
        )

    @property
    def _latest_step(self) -> int | None:
        """The step of the latest save, whether or not it is complete."""
        if self._sharded_save is not None:
            return self._sharded_save.metadata.step
        return self._saver.latest_step if self._saver is not None else None

    def _wait_until_idle(self, step: int, now: float, is_cancelled: Callable[[], bool]) -> bool:
        """Wait for the save in progress, because a second one would need another copy of the state.

        Long waits are rate-limited, because early in training every evaluation is the best so far.
        """
        began = time.monotonic()
        timeout = BEST_LONG_WAIT_SECONDS if now >= self._next_long_wait else BEST_SHORT_WAIT_SECONDS
        self.wait_for_copy()
        if self.is_collective:
            is_writing_shard = self._shard_saver is not None and not self._shard_saver.wait_until_idle(
                timeout, is_cancelled
            )
            self.commit_shards(bool(self._group.all_reduce_max([is_writing_shard])[0]))
        is_busy = self._sharded_save is not None or (
            self._saver is not None and not self._saver.wait_until_idle(timeout, is_cancelled)
        )
        if self.is_collective:
            is_busy = bool(self._group.all_reduce_max([is_busy])[0])
        self._next_long_wait = max(self._next_long_wait, now + (time.monotonic() - began) / MAX_SAVE_FRACTION)
        if is_busy and not is_cancelled():
            logger.warning("the volume is busy, so the best evaluation so far (step %d) has no checkpoint", step)
        return not is_busy

    def prepare(self, *, has_copy: bool = False) -> None:
        """Start the writer, and allocate the snapshot buffers unless `copy_shard` will supply a copy.

        Call this after a step, when the optimizer has its state.
        """
        saver = self._get_shard_saver() if self.is_collective else self._saver
        # Preparing overwrites the buffers, so it must wait while they are being written.
        if saver is not None and not self._prepared and not saver.is_busy:
            self._prepared = True
            saver.prepare(self._state.checkpoint_state(), self._get_constants(), has_copy=has_copy)

    def poll_save_due(self, step: int, now: float) -> bool:
        """Report finished saves, and return whether rank zero should request one after `step`.

        Raises:
            FencedError: A newer incarnation has claimed the volume.
        """
        if self._saver is None:
            return False
        self._report_events(self._saver.poll())
        self._store.poll_uploads()
        if not self._store.is_due(step, now):
            return False
        self._saver.expedite()
        return not self._is_busy

    def steps_until_due(self, step: int, now: float) -> int | None:
        """Return the steps until the next step-based save, on rank zero. A postponed save may follow any step."""
        if self._saver is None:
            return None
        if self._is_busy and self._store.is_due(step, now):
            return 1
        return self._store.steps_until_due(step)

    @property
    def _is_busy(self) -> bool:
        return self._sharded_save is not None or (self._saver is not None and self._saver.is_busy)

    def save(self, step: int, now: float) -> None:
        """Start a save. Training waits only for a copy in memory. Collective if `is_collective`."""
        self._store.last_save = StepTime(step, now)
        began = time.monotonic()
        if self.is_collective:
            self._save_shard(step)
        elif self._saver is not None:
            self._report_events(self._start_save(self._saver, step))
        self._store.save_seconds = time.monotonic() - began

    def _start_save(
        self, saver: Saver, step: int, sharded: ShardedTarget | None = None, existing: ExistingCopy | None = None
    ) -> list[SaveEvent]:
        state = self._state
        return saver.save(
            self._add_record(state.checkpoint_state()) if self._group.is_rank_zero else state.checkpoint_state(),
            self._build_metadata(step),
            state.keys_stable_until_update,
            state.forward_mutable_tensors(),
            sharded,
            self._get_constants(),
            existing,
        )

    def _add_record(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        record = self._record_state(not self._group.is_rank_zero)
        return {**entries, RECORD_KEY: record} if record else entries

    def _get_constants(self, *, is_complete: bool = False) -> Constants:
        """Return what this rank stores once. `is_complete` means that it writes the checkpoint in rank zero's place."""
        static_files = self._state.static_files() if is_complete or self._group.is_rank_zero else {}
        return Constants(self._state.frozen_tensors(), static_files)

    def _repair_shared_files(self) -> None:
        if self._config.job_dir is not None:
            repair(self._store.volume, self._state.checkpoint_state(), self._get_constants())

    def _save_shard(self, step: int) -> None:
        """Start writing this rank's shard. Rank zero commits later, in `commit_shards`."""
        with self._measure_stall():
            if self._shard_saver is not None:
                self._log_shard_problems(self._shard_saver.finish())
            existing = self._copy_shard()
        self._heartbeat.enter(Phase.SAVING)
        number, self._saved_step = self._group.all_reduce_max(
            [secrets.randbits(62), self.last_saved_step] if self._group.is_rank_zero else [0, 0]
        )
        name = make_draft_name(step, number, self._state.num_checkpoint_writers)
        self._sharded_save = ShardedSave(name, self._build_metadata(step), time.monotonic())
        shard_saver = self._get_shard_saver()
        if shard_saver is not None:
            with self._measure_stall():
                target = ShardedTarget(name, self._group.rank)
                self._log_shard_problems(self._start_save(shard_saver, step, target, existing))
        if not self._config.run.checkpoint.asynchronous:
            self._finish_save()

    def _get_shard_saver(self) -> Saver | None:
        """Return the saver for this rank's shard, or None if it has none to write."""
        if self._config.job_dir is None or self._group.rank >= self._state.num_checkpoint_writers:
            return None
        if self._shard_saver is None:
            fence = Fence(self._config.job_dir, self._store.holder)
            self._shard_saver = Saver(self._store.volume, fence, keep=0, asynchronous=True, committed=None, rejected=())
        self._shard_saver.set_holder(self._store.holder)
        return self._shard_saver

    def _log_shard_problems(self, events: list[SaveEvent]) -> None:
        """Log why this rank's shard failed. Rank zero reports the failure, but may not know its cause."""
        for event in events:
            if isinstance(event, CheckpointProblem):
                logger.warning("this rank's shard of step %d was not saved: %s", event.step, event.message)

    def _measure_stall(self) -> AbstractContextManager[None]:
        """Count the time inside the block as a checkpoint stall, on rank zero."""
        return self._saver.measure_stall() if self._saver is not None else nullcontext()

    @property
    def is_writing_shard(self) -> bool:
        """Whether this rank's shard of a checkpoint is not on the volume yet."""
        return self._shard_saver is not None and self._shard_saver.is_busy

    def commit_shards(self, is_writing_shard: bool) -> None:
        """Commit the collective save in progress, unless the ranks have agreed that one of them is still writing."""
        if self._sharded_save is None:
            return
        if is_writing_shard:
            if self._saver is not None:
                self._report_events([*self._sharded_save.check_timeout(self._saver.slow_save_seconds)])
            return
        sharded_save = self._sharded_save
        self._sharded_save = None
        if not self._gather_shards(sharded_save):
            return
        if self._saver is not None:
            self._report_events(
                self._saver.commit_shards(sharded_save.metadata, ShardedTarget(sharded_save.name), sharded_save.began)
            )

    def _gather_shards(self, save: ShardedSave) -> bool:
        """Bring all shards to rank zero's pod if there is no volume, and return whether it has them. Collective."""
        if self._transfer is None:
            return True
        draft = self._store.volume.draft_path(save.name)
        phase = self._heartbeat.phase
        began = time.monotonic()
        self._heartbeat.enter(Phase.SAVING)
        with self._measure_stall():
            problem = self._transfer.gather(draft)
        self._heartbeat.enter(phase)
        self._store.save_seconds += time.monotonic() - began
        if problem and self._group.is_rank_zero:
            self._store.volume.try_discard(draft)
            self._report_events([CheckpointProblem(step=save.metadata.step, reason="IOError", message=problem)])
        return not problem

    def _finish_save(self) -> None:
        """Wait until the save in progress is committed or has failed. Collective if `is_collective`."""
        if self.is_collective:
            self.wait_for_writes()
            self.commit_shards(bool(self._group.all_reduce_max([0])[0]))
        self.wait_for_writes()

    def wait_for_copy(self) -> None:
        """Wait for the background copy of the state, which is about to change."""
        if self._shard_saver is not None:
            with self._measure_stall():
                self._log_shard_problems(self._shard_saver.wait_for_copy())
        if self._saver is not None:
            self._report_events(self._saver.wait_for_copy())

    def save_and_wait(self, step: int, now: float) -> bool:
        """Save `step` unless it is already committed, and return whether it now is. Collective if `is_collective`."""
        self._finish_save()
        is_missing = self._saver is not None and self._saver.committed_step != step
        if self.is_collective:
            is_missing = bool(self._group.all_reduce_max([is_missing])[0])
        if is_missing:
            self._heartbeat.enter(Phase.SAVING)  # The previous save may have used up the time limit of this phase.
            self.save(step, now)
            self._finish_save()
        return self._saver is None or self._saver.committed_step == step

    def save_before_exit(self, step: int, now: float) -> None:
        """Save `step` where it outlives the pod. Collective if `is_collective`."""
        self.save_and_wait(step, now)
        self._wait_for_only_copy()

    def _wait_for_only_copy(self) -> None:
        if self._store.is_remote_only:
            self._store.wait_for_uploads(is_result=False)

    def save_before_reconfigure(self, step: int, now: float) -> None:
        """Start saving `step` on a rank that keeps its state for the next group, which should not wait for the disk.

        Nothing is saved if another save is in progress. A collective save needs the group, and is therefore waited for.
        """
        if self.is_collective:
            self.save_and_wait(step, now)
        elif self._saver is not None and not self._is_busy and self._saver.committed_step != step:
            self.save(step, now)
            self.wait_for_copy()  # No optimizer step follows that would do this.

    def save_final(self, step: int, now: float) -> None:
        """Save the result of training, and wait for its copy to remote storage. Collective if `is_collective`.

        Raises:
            StorageError: The result could not be saved, so the job must not succeed.
        """
        if step == self._restored_step and self._group.is_rank_zero:  # The restore may not have read these files.
            self._repair_shared_files()
        if not self._save_when_room(step, now):
            cause = f", because {STAYED_FULL} ({problem.message})" if (problem := self._full_volume_problem) else ""
            committed = self._saver.committed_step if self._saver else None
            raise StorageError(
                f"training finished, but its result (step {step}) could not be saved{cause}. Make room on the volume "
                f"and run the job again, and it will resume from {f'step {committed}' if committed else 'the start'}"
            )
        has_volume = self._config.job_dir is not None and not self._store.is_remote_only
        if self._state.is_sharded and self._group.is_rank_zero and has_volume:
            self._export_full_model(self._store.volume.path(step))
        self._heartbeat.enter(Phase.SAVING)
        self._store.wait_for_uploads()

    def _save_when_room(self, step: int, now: float) -> bool:
        """Repeat `save_and_wait` for a limited time while the volume is full. Collective if `is_collective`."""
        deadline = time.monotonic() + space.get_wait_seconds()
        while True:
            is_saved = self.save_and_wait(step, now)
            remaining = deadline - time.monotonic()
            must_wait = not is_saved and self._full_volume_problem is not None and remaining > 0
            if must_wait:
                logger.warning("the result stays in memory and waits for room for another %.0f s", remaining)
            if self.is_collective:
                self._heartbeat.enter(Phase.REPORTING)  # The others only wait for rank zero's commit.
                must_wait = bool(self._group.all_reduce_max([must_wait])[0])
            if not must_wait:
                return is_saved
            self._heartbeat.enter(Phase.SAVING)  # In any other phase, the pause would count as a hang.
            time.sleep(space.RETRY_SECONDS)

    @property
    def _full_volume_problem(self) -> CheckpointProblem | None:
        problem = self._store.problem
        return problem if problem is not None and problem.reason == "DiskFull" else None

    def _export_full_model(self, checkpoint: Path) -> None:
        """Write the unsharded model next to the committed shards, for use in other programs."""
        try:
            write_full_model(checkpoint, on_tensor=lambda: self._heartbeat.enter(Phase.SAVING))
        except (OSError, ValueError) as error:
            logger.warning("the result was saved in shards, but not as one model.safetensors: %s", error)

    def save_without_group(self, step: int, now: float, *, is_awaited: bool = False) -> None:
        """Save `step` on a rank that must stop between two groups, even if rank zero is gone.

        A collective save is impossible without a group, so in that case only the current write is completed.
        `is_awaited` means that all ranks restart from the result. Older checkpoints are then kept, in case that fails.
        """
        self.wait_for_writes()
        if step > 0 and step != self._restored_step and not self.is_collective and self._config.job_dir is not None:
            if self._saver is not None and not is_awaited:
                self.save_and_wait(step, now)
            else:
                self._store.save_without_group(self._store.volume, step, lambda: self._save_alone(step, is_awaited))
        self._wait_for_only_copy()

    def _save_alone(self, step: int, is_awaited: bool) -> None:
        event = emergency.save(
            self._store.volume.job_dir,
            self._store.holder,
            self._add_record(self._state.state_dict()),
            self._build_metadata(step),
            self._config.run.grace_seconds / 2,  # The other half is for the save itself.
            self._get_constants(is_complete=True),
            is_awaited=is_awaited,
        )
        self._report_events([event] if event is not None else [])

    def wait_for_writes(self) -> None:
        """Wait for this rank's writes, without involving other ranks."""
        if self._shard_saver is not None:
            with self._measure_stall():
                self._log_shard_problems(self._shard_saver.finish())
        if self._saver is not None:
            self._report_events(self._saver.finish())

    @property
    def is_collective(self) -> bool:
        """Whether saving needs all ranks, because rank zero does not have the complete state."""
        return self._state.has_rank_local_state or self._state.is_sharded

    def _open_and_restore(self) -> Restored:
        if self._config.job_dir is None:
            return Restored(Restore(step=0, source="none"))
        expected = ExpectedCheckpoint(job=self._identity.job, sampling=self._sampling, fingerprint=self._fingerprint)
        loader: Loader = (
            LazyLoader(self._store.volume, self._transfer)
            if self._state.is_sharded
            else BroadcastLoader(self._group, self._state.frozen_tensors())
        )
        if not self._group.is_rank_zero:
            return broadcast_checkpoint(SearchResult(), Restore(step=0, source="none"), self._group, loader)
        self._drop_saver()
        volume = self._store.volume
        fence = self._store.claim()
        began = time.monotonic()
        with convert_os_errors(volume):
            for draft in commit_orphaned_drafts(volume, fence) if self._transfer is None else ():
                self._reporter.report_checkpoint(make_checkpoint_event(draft, self._identity.incarnation, began))
        result, message = self._store.find(volume, expected, loader.verify)
        self._make_saver(fence, message.step if result.verified is not None else None, result.rejected)
        self._known_steps = {*volume.steps(), *result.remote_steps} - result.rejected
        self.loaded_world_size = result.verified.manifest.world_size if result.verified is not None else None
        return broadcast_checkpoint(result, message, self._group, loader)

    def _make_saver(self, fence: Fence, committed: int | None, rejected: Collection[int]) -> None:
        self._prepared = False
        self._known_steps = None
        checkpoint = self._config.run.checkpoint
        self._saver = Saver(
            self._store.volume,
            fence,
            keep=checkpoint.keep,
            asynchronous=checkpoint.asynchronous,
            committed=committed,
            rejected=rejected,
        )
        self._protect_script_saves()

    def _drop_saver(self) -> None:
        """Cancel any save in progress, because this is no longer rank zero or it is about to load a checkpoint."""
        if self._saver is not None:
            self._saver.close()
        self._saver = None
        self._protect_script_saves()

    def _protect_script_saves(self) -> None:
        """Say which checkpoints may go. The script may save after training, which must not keep the state alive."""
        saver = self._saver
        if saver is None or self.fence is None or saver.committed_step is None:
            self._store.protect_script_saves(lambda: None)
        else:
            self._store.protect_script_saves(
                partial(space.make_room, self._store.volume, self.fence, saver.committed_step, saver.best_steps)
            )

    def _build_metadata(self, step: int) -> CheckpointMetadata:
        epoch, position = self._state.data_position(step)
        return CheckpointMetadata(
            job=self._identity.job,
            step=step,
            world_size=self._group.world_size,
            epoch=epoch,
            position=position,
            sampling=self._sampling,
            fingerprint=self._fingerprint,
        )

    def _report_events(self, events: list[SaveEvent]) -> None:
        for event in events:
            self._store.report_save(event)
            if isinstance(event, Checkpoint) and self._saver is not None:
                self._protect_script_saves()
                self._known_steps = self._known_steps | {event.step} if self._known_steps is not None else None
