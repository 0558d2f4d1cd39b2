"""Checkpoints as the training loop sees them: restore at the start, save when due, know how it went."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path

from disttrain_contract.messages import Checkpoint, CheckpointProblem, Restore
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint import emergency as heir
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata, ExpectedCheckpoint, Sampling
from disttrain_runtime.checkpoint.opening import Restored, inherit_volume, open_run, record_run, restore
from disttrain_runtime.checkpoint.remote.uploader import RemoteUploader
from disttrain_runtime.checkpoint.run_record import RunRecord, build_record
from disttrain_runtime.checkpoint.saver import SaveEvent, Saver
from disttrain_runtime.checkpoint.sharded import ShardedSave, ShardedTarget, make_draft_name
from disttrain_runtime.checkpoint.tensor_file import save
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import commit_orphaned_drafts, describe_os_error, make_checkpoint_event
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StorageError
from disttrain_runtime.metrics.reporting import Reporter
from disttrain_runtime.recovery.rng import RNG_SCHEME
from disttrain_runtime.recovery.state_transfer import NO_STATE
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime
from disttrain_runtime.trainer.sampler import SampleOrder

MAX_SAVE_SHARE = 0.1
"""Of the time, that training may wait for saves which go by the clock: where each takes long they come less often."""
BEST_SECONDS, MOMENT_SECONDS = 60.0, 0.5
"""The longest wait for the best evaluation's checkpoint; and the usual one of a small state, on a disk that is well."""


class Checkpointer:
    """Rank 0 commits; the other ranks take part in the restore, and write what only they have."""

    def __init__(self, config: WorkerConfig, order: SampleOrder, strategy: Strategy, reporter: Reporter) -> None:
        self._config, self._order, self._strategy, self._reporter = config, order, strategy, reporter
        checkpoint = config.run.checkpoint
        self._cadence = PeriodicSchedule(every_steps=checkpoint.every_steps, every_seconds=checkpoint.every_seconds)
        self._mark = StepTime(0, 0.0)
        self._saved = 0
        self._save_seconds = 0.0
        """What training has waited for the last save."""
        self._sampling = Sampling(
            seed=order.seed, randomness=RNG_SCHEME, samples=order.samples, batch_size=order.batch_size
        )
        self._fingerprint = strategy.fingerprint()
        self._saver: Saver | None = None
        self._patient_from = 0.0
        """Before that nobody waits again for the best evaluation's sake."""
        self._there: set[int] | None = set()
        """Steps that were on the volume. Of the best ones all still are (see `spare`). None: it has not said yet."""
        self._tier = RemoteUploader(config, reporter)
        """Lives and dies with the saver."""
        self._prepared = False
        self._own: Saver | None = None
        """For this rank's part, where several ranks have something to save: it writes, and never commits."""
        self._parts: ShardedSave | None = None
        """The checkpoint that all are writing."""

    def rehearsed(self) -> None:
        """The model has seen a batch: some make buffers only then."""
        self._fingerprint = self._strategy.fingerprint()

    def join(self, group: Group, identity: JobIdentity) -> None:
        """Belong to this group from now on: either `restore` or `resume` follows."""
        self.settle_copy()  # what is copied now may be overwritten soon
        self._group, self._identity = group, identity
        if not group.is_rank_zero:
            self._drop_saver()
            self._parts = None

    @property
    def saved(self) -> int:
        """The step of a checkpoint that is on the volume, the newest that this rank knows."""
        return max(self._saved, self._saver.committed_step or 0) if self._saver is not None else self._saved

    def resume(self, step: int, now: float, source: str) -> None:
        """The state is there, from ranks that lived on. Rank 0 takes the volume over, and older incarnations lose it."""
        if not self._group.is_rank_zero:
            return
        if self._saver is None and self._config.job_dir is not None:
            self._make_saver(*inherit_volume(self._config.job_dir, self._holder), committed=None, rejected=frozenset())
            # Who led before may have died in the very step that was to be saved, and what it was saving is shut out now.
            self._mark = StepTime(max(step - 1, 0), -math.inf)
        if self._saver is not None:
            if self._saver.claim(self._holder) and self._there is None:
                self._there = self._saver.steps()
            self._tier.offer(self._saver.fence, self._saver.committed_step)
        self._reporter.restored(Restore(step=step, source=source))

    def restore(self, now: float) -> int:
        """A collective. Load the newest good checkpoint, if any, and give its step."""
        self._complete()  # ranks that lived on may still be writing the very one that is looked for
        restored = self._open()
        if restored.state is not None:
            self._strategy.load_checkpoint_state(restored.state)
        else:
            self._strategy.broadcast_initial_state()
        self._mark, self._saved = StepTime(restored.message.step, now), restored.message.step
        if self._group.is_rank_zero:
            self._reporter.restored(restored.message)
        return restored.message.step

    @property
    def fence(self) -> Fence | None:
        """Rank 0's hold of the job's directory; None elsewhere, and without a volume."""
        return self._saver.fence if self._saver is not None else None

    def spare(self, best: Sequence[int] | None, step: int) -> None:
        """Of these steps, the best first, the first that is on the volume stays there. None: nobody knows which they are, and all stay."""
        if self._saver is not None:  # the present one may not come to be there: then the one before it stays
            self._saver.best_steps = None if best is None else tuple(s for s in best if s == step or self.holds(s))

    def save_best(self, step: int, now: float, over: Callable[[], bool] = lambda: False) -> None:
        """The present evaluation is the best: save it, unless the disk is too slow. A collective. `over`: no group is left that could."""
        missing = self._saver is not None and self._newest != step
        if self._together:
            missing = bool(self._group.all_reduce_max([missing])[0])
        if missing and self._is_free(step, now, over):
            self.save(step, now)

    def holds(self, step: int) -> bool:
        """Whether this step is on the volume, or being written. Without a volume nobody looks for it there."""
        return self._saver is None or self._there is None or step in self._there or step == self._newest

    @property
    def _newest(self) -> int | None:
        """The step that was saved last, written already or not yet."""
        if self._parts is not None:
            return self._parts.metadata.step
        return self._saver.latest_step if self._saver is not None else None

    def _is_free(self, step: int, now: float, over: Callable[[], bool]) -> bool:
        """Wait for the save under way, as a second copy of the state would need as much memory again; but not all the time, where each
        evaluation is better than the one before it."""
        began, patience = time.monotonic(), BEST_SECONDS if now >= self._patient_from else MOMENT_SECONDS
        self.settle_copy()
        if self._together:
            writing = self._own is not None and not self._own.wait_until_idle(patience, over)
            self.proceed(bool(self._group.all_reduce_max([writing])[0]))
        busy = self._parts is not None or (self._saver is not None and not self._saver.wait_until_idle(patience, over))
        if self._together:
            busy = bool(self._group.all_reduce_max([busy])[0])
        self._patient_from = max(self._patient_from, now + (time.monotonic() - began) / MAX_SAVE_SHARE)
        if busy and not over():
            self._reporter.note(f"the volume is busy: the best evaluation so far, of step {step}, has no checkpoint")
        return not busy

    def prepare(self) -> None:
        """After the first step, when the optimizer has its state: make the memory for the copies."""
        saver = self._own_saver() if self._together else self._saver
        # Not while one is written: it would change.
        if saver is not None and not self._prepared and not saver.is_busy:
            self._prepared = True
            saver.prepare(self._strategy.checkpoint_state())

    def due(self, step: int, now: float) -> bool:
        """Rank 0's wish. Also tells what has become of the last save, and ends the run if this incarnation is fenced."""
        if self._saver is None:
            return False
        self._announce(self._saver.poll())
        self._tier.poll()
        if not self._is_due(step, now):
            return False
        self._saver.expedite()
        return not self._busy

    def steps_until_due(self, step: int, now: float) -> int | None:
        """From this step to the next that is saved for its number; rank 0 knows. What was put off may be saved behind any step."""
        if self._saver is None:
            return None
        if self._busy and self._is_due(step, now):
            return 1
        return self._cadence.steps_until(step)

    @property
    def _busy(self) -> bool:
        return self._parts is not None or (self._saver is not None and self._saver.is_busy)

    def _is_due(self, step: int, now: float) -> bool:
        return self._cadence.is_due(self._mark, step, now, min_interval=self._save_seconds / MAX_SAVE_SHARE)

    def save(self, step: int, now: float) -> None:
        """Begin to save; training waits for a memory copy at most. A collective where several ranks have something to save."""
        self._mark = StepTime(step, now)
        began = time.monotonic()
        if self._together:
            self._save_part(step)
        elif self._saver is not None:
            self._announce(self._begin(self._saver, step))
        self._save_seconds = time.monotonic() - began

    def _begin(self, saver: Saver, step: int, sharded: ShardedTarget | None = None) -> list[SaveEvent]:
        strategy = self._strategy
        return saver.save(
            strategy.checkpoint_state(),
            self._facts(step),
            strategy.keys_stable_until_update,
            strategy.forward_mutable_tensors(),
            sharded,
        )

    def _save_part(self, step: int) -> None:
        """Each rank writes its own part. Rank 0 commits, once `proceed` has heard that nobody is writing any more."""
        number, self._saved = self._group.all_reduce_max(
            [secrets.randbits(62), self.saved] if self._group.is_rank_zero else [0, 0]
        )
        name = make_draft_name(step, number, self._strategy.num_checkpoint_writers)
        self._parts = ShardedSave(name, self._facts(step), time.monotonic())
        own = self._own_saver()
        if own is not None:
            with self._stall():
                self._hear(self._begin(own, step, ShardedTarget(name, self._group.rank)))
        if not self._config.run.checkpoint.asynchronous:
            self._complete()

    def _own_saver(self) -> Saver | None:
        """For the part of a rank that has one."""
        if self._config.job_dir is None or self._group.rank >= self._strategy.num_checkpoint_writers:
            return None
        if self._own is None:
            volume, fence = Volume(self._config.job_dir), Fence(self._config.job_dir, self._holder)
            self._own = Saver(volume, fence, keep=0, asynchronous=True, committed=None, rejected=())
        self._own.set_holder(self._holder)
        return self._own

    def _hear(self, events: list[SaveEvent]) -> None:
        """What became of this rank's part. Rank 0 tells the job; the cause may be known here only."""
        for event in events:
            if isinstance(event, CheckpointProblem):
                self._reporter.note(
                    f"this rank's part of the checkpoint of step {event.step} was not saved: {event.message}"
                )

    def _stall(self) -> AbstractContextManager[None]:
        """While inside, training waits for a checkpoint; rank 0 counts."""
        return self._saver.measure_stall() if self._saver is not None else nullcontext()

    @property
    def writing(self) -> bool:
        """This rank's part of a checkpoint is not on the disk yet."""
        return self._own is not None and self._own.is_busy

    def proceed(self, writing: bool) -> None:
        """Ranks have told each other whether any of them is still `writing`."""
        if self._parts is None:
            return
        if writing:
            if self._saver is not None:
                self._announce([*self._parts.check_timeout(self._saver.slow_save_seconds)])
            return
        parts, self._parts = self._parts, None
        if self._saver is not None:
            self._announce(self._saver.commit_shards(parts.metadata, ShardedTarget(parts.name), parts.began))

    def _complete(self) -> None:
        """The save under way comes to its end, whatever it is. A collective where several ranks write it."""
        if self._together:
            self.abandon()
            self.proceed(bool(self._group.all_reduce_max([0])[0]))
        self.abandon()

    def settle_copy(self) -> None:
        """The state is about to change."""
        if self._own is not None:
            with self._stall():
                self._hear(self._own.wait_for_copy())
        if self._saver is not None:
            self._announce(self._saver.wait_for_copy())

    def settle(self, step: int, now: float) -> bool:
        """The state of this step is on the disk when this returns True. What is already committed is not saved again.

        A collective where several ranks have something to save.
        """
        self._complete()
        missing = self._saver is not None and self._saver.committed_step != step
        if self._together:
            missing = bool(self._group.all_reduce_max([missing])[0])
        if missing:
            self._strategy.hooks.enter(Phase.SAVING)  # the one before may have taken as long as a rank may be silent
            self.save(step, now)
            self._complete()
        return self._saver is None or self._saver.committed_step == step

    def hand_over(self, step: int, now: float) -> None:
        """Begin to save this step unless another one is being written: this rank lives on with its state, and the next group waits for it. Where
        several ranks have something to save, as `settle`."""
        if self._together:
            self.settle(step, now)
        elif self._saver is not None and not self._busy and self._saver.committed_step != step:
            self.save(step, now)
            self.settle_copy()  # no update comes that would do it

    def conclude(self, step: int, now: float) -> None:
        """The end of training: without its last checkpoint the result would be lost, and the job must not say it succeeded."""
        if not self.settle(step, now):
            raise StorageError(
                f"training finished, but its result (step {step}) could not be saved: make room on the volume and apply the job again; "
                f"it goes on from {'step ' + str(self._saver.committed_step) if self._saver and self._saver.committed_step else 'the start'}"
            )
        if self._strategy.is_sharded and self._config.job_dir is not None:
            self._add_model(Volume(self._config.job_dir).path(step))
        self._strategy.hooks.enter(Phase.SAVING)
        self._tier.settle()

    def _add_model(self, checkpoint: Path) -> None:
        """Beside the parts of the result, and not of the checkpoint: the whole model, for others. A collective."""
        self._strategy.hooks.enter(Phase.SAVING)  # each of these may take as long as a save
        model = self._strategy.full_state_dict()
        if self._group.is_rank_zero:
            try:
                save(model["model"], checkpoint / "model.safetensors")
            except OSError as error:
                self._reporter.note(f"the result is saved in parts, but not as one model.safetensors: {error}")

    def leave(self, step: int, now: float) -> None:
        """Told to stop while the group was broken: what this rank holds need not be lost, also when whoever led is gone.

        Where several ranks have something to save, nobody can tell that all have: then only what is being written comes to its end.
        """
        if step == NO_STATE or self._together:
            self.abandon()
        elif self._saver is not None:
            self.settle(step, now)
        elif self._config.job_dir is not None:
            patience = self._config.run.grace_seconds / 2  # the other half is for its own save
            event = heir.save(
                self._config.job_dir, self._holder, self._strategy.state_dict(), self._facts(step), patience
            )
            self._announce([event] if event is not None else [])

    def abandon(self) -> None:
        """The run has failed; let what this rank is writing come to its end."""
        if self._own is not None:
            with self._stall():
                self._hear(self._own.finish())
        if self._saver is not None:
            self._announce(self._saver.finish())

    @property
    def alone(self) -> bool:
        """Whether a rank without a group can save all there is."""
        return not self._together

    @property
    def _together(self) -> bool:
        """Rank 0 does not have all there is to save."""
        return self._strategy.has_rank_local_state or self._strategy.is_sharded

    @property
    def _holder(self) -> FenceHolder:
        return FenceHolder(self._identity.job_uid, self._identity.incarnation)

    @property
    def _run_record(self) -> RunRecord:
        return self._identity.record or build_record(self._identity.job_uid, self._config.run, {})

    def _open(self) -> Restored:
        if self._config.job_dir is None:
            return Restored(Restore(step=0, source="none"))
        expected = ExpectedCheckpoint(job=self._identity.job, sampling=self._sampling, fingerprint=self._fingerprint)
        if not self._group.is_rank_zero:
            return restore(None, expected, self._group)
        run = self._run_record
        volume, fence, archive = open_run(self._config.job_dir, self._holder, run, self._config.run.checkpoint.resume)
        self._finish_others(volume, fence)
        self._tier.open(run)
        fetch = self._tier.fetching(fence, expected)
        restored = restore(volume, expected, self._group, fetch, lambda: record_run(volume, fence, run))
        committed = restored.message.step if restored.state is not None else None
        self._make_saver(volume, fence, committed, restored.rejected)
        self._there = {*volume.steps()} - restored.rejected
        self._tier.offer(fence, committed)
        message = replace(restored.message, archive_path=str(archive or ""))
        if restored.job_uid not in (None, self._identity.job_uid):
            message = replace(message, inherited_path=str(volume.path(message.step)))
        return replace(restored, message=message)

    def _finish_others(self, volume: Volume, fence: Fence) -> None:
        began = time.monotonic()
        try:
            self._announce(
                [
                    make_checkpoint_event(found, self._identity.incarnation, began)
                    for found in commit_orphaned_drafts(volume, fence)
                ]
            )
        except OSError as error:
            raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error

    def _make_saver(self, volume: Volume, fence: Fence, committed: int | None, rejected: frozenset[int]) -> None:
        self._drop_saver()
        self._tier.open(self._run_record)
        self._prepared, self._there = False, None
        checkpoint = self._config.run.checkpoint
        self._saver = Saver(
            volume,
            fence,
            keep=checkpoint.keep,
            asynchronous=checkpoint.asynchronous,
            committed=committed,
            rejected=rejected,
        )

    def _drop_saver(self) -> None:
        """This rank leads no more, or begins again from the volume: what was under way is of no use."""
        if self._saver is not None:
            self._saver.close()
            self._tier.close()
        self._saver = None

    def _facts(self, step: int) -> CheckpointMetadata:
        return CheckpointMetadata(
            job=self._identity.job,
            step=step,
            world_size=self._group.world_size,
            epoch=self._order.epoch(step),
            position=self._order.position(step),
            sampling=self._sampling,
            fingerprint=self._fingerprint,
        )

    def _announce(self, events: list[SaveEvent]) -> None:
        for event in events:
            self._reporter.checkpoint(event)
            if isinstance(event, Checkpoint) and self._saver is not None:
                self._there = self._there | {event.step} if self._there is not None else None
                self._tier.offer(self._saver.fence, event.step)
