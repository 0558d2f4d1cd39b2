"""`BatchScaler`: keeps the global batch of one call of `Trainer.fit` when the number of ranks has changed."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import ModuleType
from typing import Any

from torch import Tensor

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.integrations.lightning import resize, resume, snapshot
from disttrain_runtime.integrations.lightning.resume import ResumePoint
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.checks.resize_proof import ResizeProof
from disttrain_runtime.recovery.client import Start, is_from_memory
from disttrain_runtime.recovery.global_batch import REGROUPED, UNKNOWN_BATCH
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.torch_compat.optimizers import get_scheduled_rate


class BatchScaler:
    """Scales the gradient accumulation, converts the saved position, and tests the first updates after a resize.

    Attributes:
        scaled_batch: The saved global batch, if other ranks have begun the training.
        global_batch: The global batch of this epoch, unless `obstacle` says why other ranks could not keep it.
        accumulation: The script's own setting.
        update_loss: The sum of the losses since the last update.
    """

    def __init__(self, package: ModuleType, trainer: Any, session: TrainingSession) -> None:
        self._package, self._trainer, self._session = package, trainer, session
        self.scaled_batch: resize.SampledBatch | None = None
        self.global_batch: resize.SampledBatch | None = None
        self.obstacle = ""
        self.proof = ResizeProof(session.group, session.sizes)
        self.accumulation = trainer.accumulate_grad_batches
        self.update_loss: Tensor | float = 0.0
        self.is_regrouped = self._has_resized = False
        self._max_steps = self.proof.keep_setting("max_steps", trainer.max_steps, None)
        self._list_all_weights = partial(resize.list_all_weights, trainer)

    def scale(self, point: ResumePoint, *, is_finished: bool) -> ResumePoint:
        """Scale the gradient accumulation if other ranks have begun the training, and return the point with it."""
        trainer, sizes = self._trainer, self._session.sizes
        self.proof.load(point.shared.updates)
        saved = point.shared.global_batch
        if saved is None:
            # DeepSpeed's load fails with an error of its own.
            if not (is_finished or trainer.strategy.handles_gradient_accumulation):
                sizes.check_unscaled(point.world_size, point.shared.batch_obstacle or UNKNOWN_BATCH)
            return point
        if not is_finished and sizes.is_scaled(saved.batch, point.world_size):
            self.scaled_batch = saved
            trainer.fit_loop.epoch_loop.max_steps = self.proof.keep_setting("max_steps", self._max_steps, saved.batch)
            trainer.accumulate_grad_batches = saved.batch.scale(saved.batch.accumulation, trainer.world_size)
        if not saved.batch.world_size == point.world_size == trainer.world_size:  # Its value is for another size.
            return replace(point, shared=snapshot.replace_accumulation(trainer, point.shared))
        return point

    def undo(self) -> None:
        """Return the trainer to the script's own settings."""
        if self.scaled_batch is not None:
            self._trainer.accumulate_grad_batches = self.accumulation
            self._trainer.fit_loop.epoch_loop.max_steps = self._max_steps

    def continue_result(self, point: ResumePoint) -> None:
        """Convert the count of batches of a finished run, if another number of ranks adds epochs to it."""
        trainer, saved = self._trainer, point.shared.global_batch
        if point.world_size == trainer.world_size:
            return
        if saved is None or (self.scaled_batch is None and saved.batch.world_size != trainer.world_size):
            lost = "the global batch (the number of ranks has changed)"
            self._session.checks.add_not_restored(lost, kind=Deviation.CHOSEN)
            return
        total = vars(trainer.fit_loop.epoch_loop.batch_progress.total)
        total.update({name: count * point.world_size // trainer.world_size for name, count in total.items()})
        # The schedule has become longer.
        self.proof.begin_trial(saved.batch, point.world_size, None, self._list_all_weights, begins_epoch=True)

    def report_sizes(self) -> None:
        """Report the numbers of ranks that can keep the global batch. A hook may have changed it for this epoch."""
        trainer, sizes = self._trainer, self._session.sizes
        if (scaled := self.scaled_batch) is not None:
            if trainer.accumulate_grad_batches != scaled.batch.scale(scaled.batch.accumulation, trainer.world_size):
                sizes.refuse(resize.CHANGED_ACCUMULATION, scaled.batch.world_size)
            self.global_batch = scaled
        else:
            self.obstacle = resize.find_obstacle(self._package, trainer, self.accumulation)
            self.global_batch = None if self.obstacle else resize.describe_batch(trainer)
        if self.global_batch is None:
            sizes.report_obstacle(self.obstacle)
        else:
            sizes.report(self.global_batch.batch)

    def adapt_to_epoch(self, point: ResumePoint, start: Start) -> ResumePoint:
        """Return the point for an epoch with another number of ranks or of batches."""
        trainer = self._trainer
        if self.global_batch is not None and self.global_batch == point.shared.global_batch:
            self._has_resized = True
            return resume.scale_point(point, point.world_size, trainer.world_size)
        is_same_group = point.world_size == trainer.world_size and self.scaled_batch is None
        if is_same_group and resume.has_same_steps(point, trainer.num_training_batches, self.accumulation):
            self.is_regrouped = True
            self._session.report_edit(REGROUPED)
            point = resume.regroup_point(point, trainer.num_training_batches, self.accumulation)
            return replace(point, shared=snapshot.replace_accumulation(trainer, point.shared))
        kind = Deviation.CHOSEN  # `GroupSizes` has refused a resize that the user has not allowed.
        if point.world_size == trainer.world_size:
            if is_from_memory(start):
                raise RecoveryError("the data loader has another length than before the failure")
            kind = Deviation.INCOMPLETE
        self._session.checks.add_not_restored(
            "the data position and the random state (the number of ranks or the length of an epoch has changed)",
            Check.DATA_POSITION,
            Check.OTHER_STATE,
            kind=kind,
        )
        index = resume.convert_batch_index(
            point, trainer.world_size, trainer.num_training_batches, trainer.accumulate_grad_batches
        )
        return resume.move_to_batch(point, index)

    def begin_trial(self, point: ResumePoint, *, begins_epoch: bool) -> None:
        """Test the next updates if `adapt_to_epoch` has converted the point for another number of ranks."""
        if self._has_resized and self.global_batch is not None:
            batch, schedulers = self.global_batch.batch, snapshot.list_schedulers(self._trainer)
            weights = self._list_all_weights
            self.proof.begin_trial(batch, point.world_size, schedulers, weights, begins_epoch=begins_epoch)

    def check_update(self, total_steps: int | None) -> bool:
        """Return whether the state after an update may be saved, which is in doubt for a moment after a resize."""
        trainer = self._trainer
        if self.global_batch is None:
            return True
        loss, self.update_loss = self.update_loss, 0.0
        rate = trainer.optimizers[0].param_groups[0]["lr"] if trainer.optimizers else None
        scheduled = next(map(get_scheduled_rate, snapshot.list_schedulers(trainer)), None)
        is_last = trainer.global_step == total_steps
        may_save = self.proof.end_update(loss, None, rate, scheduled, is_last=is_last)
        self.proof.probe_weights(trainer.accumulate_grad_batches, self._list_all_weights)
        return may_save
