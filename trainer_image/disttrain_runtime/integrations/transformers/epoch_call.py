"""`EpochTrainerCall`: bit-identical resumes for a training loop that runs each epoch in a method of its own.

The state is loaded when the first epoch begins, and that epoch continues after the restored step. Another number of
ranks keeps the global batch. If that may change, the position and the end of training are converted.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor
from typing_extensions import override

from disttrain_runtime.integrations.transformers import data, loss_scale, resize
from disttrain_runtime.integrations.transformers.call import Method, TrainerCall
from disttrain_runtime.integrations.transformers.data import Batching, EpochPosition
from disttrain_runtime.integrations.transformers.loop_state import SavedLoop, StepPart
from disttrain_runtime.integrations.transformers.progress import report_not_restored
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.checks.resize_proof import ResizeProof, list_script_buffers
from disttrain_runtime.recovery.client import WeightReview, get_saved_world_size
from disttrain_runtime.recovery.data.passes import is_stream
from disttrain_runtime.recovery.global_batch import REGROUPED, UNKNOWN_BATCH
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.system.patching import Feature, Patch, Scope, override_value
from disttrain_runtime.torch_compat.ddp import find_ddp, impose_bucket_layout
from disttrain_runtime.torch_compat.optimizers import get_scheduled_rate

_METHODS = Patch(
    "transformers:Trainer.{set_initial_training_values, _init_training_state, _prepare_for_training, _evaluate, "
    "_run_epoch, _get_grad_norm, _finalize_training}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)
_RESUMED_LOADER = Patch(
    "transformers:Trainer.get_resumed_dataloader", feature=Feature.TRAINER, scope=Scope.BLOCK, is_optional=True
)
_DERIVED_SETTINGS = ("max_steps", "warmup_steps", "eval_steps", "save_steps", "logging_steps")
"""The numbers of updates that a script may compute from a global batch that it expects to change with the ranks."""


class _Batches:
    """Presents a prepared iterator to the trainer as its data loader."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator


class EpochTrainerCall(TrainerCall):
    """A call that follows the trainer's loop through its methods."""

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        super().__init__(trainer, session, train, arguments)
        self._is_repeating = False
        self._has_new_batching = False
        proof = self._proof = ResizeProof(session.group, session.sizes)
        self._changes.callback(proof.close)
        self._loop.describe_updates = lambda: proof.save([trainer.lr_scheduler])
        self._scheduled_rate: Any = None
        self._rate: Any = None

    @override
    def _list_patches(self) -> list[AbstractContextManager[None]]:
        hooks: dict[str, Method] = {
            "set_initial_training_values": self._plan_training,
            "_init_training_state": self._init_state,
            "_prepare_for_training": self._wrap_model,
            "_evaluate": self._evaluate,
            "_run_epoch": self._run_epoch,
            "_get_grad_norm": self._prepare_update,
            "_finalize_training": self._finish_before,
        }
        return [*super()._list_patches(), _METHODS.apply_each(hooks, owner=self._trainer)]

    def _plan_training(self, original: Method, args: Any, loader: Any, *rest: Any, **kwargs: Any) -> Any:
        """Convert the position if the batches have changed, and the end of training if the size of a step has."""
        self._plan_global_batch(loader)
        epochs, steps_per_epoch, examples, samples, samples_per_step, batches_per_epoch, max_steps = original(
            args, loader, *rest, **kwargs
        )
        self._loop.batching = Batching(
            samples_per_batch=samples_per_step // args.gradient_accumulation_steps,
            batches_per_step=args.gradient_accumulation_steps,
            batches_per_epoch=batches_per_epoch,
        )
        if self._resumer.saved is not None:
            common = self._resumer.saved.common
            self._loop.position = EpochPosition(**common["position"])
            old = Batching(**common["batching"])
            self._has_new_batching = replace(old, batches_per_epoch=batches_per_epoch) != self._loop.batching
            is_kept = (
                self._loop.global_batch is not None and self._loop.global_batch == self._resumer.saved.global_batch
            )
            has_changed = self._has_new_batching and not is_kept
            self._loop.is_resized = common["is_resized"] or has_changed
            if self._has_new_batching:
                self._loop.position = data.convert_position(self._loop.position, old, self._loop.batching)
            if has_changed and not self._resumer.is_restored_result:
                # Other ranks may divide a stream or a loader of the script's own in any way.
                is_same_group = get_saved_world_size(self._resumer.start) == args.world_size
                is_same_order = is_same_group or not resize.find_obstacle(self._trainer, loader)
                self._report_new_batching(
                    old.samples_per_batch * old.batches_per_step, samples_per_step, is_same_order=is_same_order
                )
            if self._loop.is_resized:
                max_steps, planned_epochs = data.plan_remaining_training(
                    self._loop.position,
                    self._loop.batching,
                    self._resumer.start.step,
                    args.max_steps,
                    args.num_train_epochs,
                )
                epochs = epochs if epochs == sys.maxsize else planned_epochs
            epochs = max(epochs, self._loop.position.epoch + 1)
        return epochs, steps_per_epoch, examples, samples, samples_per_step, batches_per_epoch, max_steps

    def _report_new_batching(self, old_samples: int, new_samples: int, *, is_same_order: bool) -> None:
        """Report other batches than the saved ones, given the samples in a step of each."""
        if old_samples == new_samples and is_same_order:
            self._session.report_edit(REGROUPED)
            return
        report_not_restored(
            self._session,
            "the division of the data into batches",
            f"a step had {old_samples} samples and has {new_samples} after step {self._resumer.start.step}, and "
            "training continues at the same place in the data",
            Check.DATA_POSITION,
            kind=Deviation.CHOSEN,  # Only a setting changes the batch, or a resize that a setting allows.
        )

    def _plan_global_batch(self, loader: Any) -> None:
        """Scale the gradient accumulation if other ranks have begun the training, and report the possible sizes."""
        trainer, sizes = self._trainer, self._session.sizes
        if self._resumer.is_restored_result:
            return
        batch = self._resumer.saved.global_batch if self._resumer.saved is not None else None
        scaled = None
        obstacle = resize.find_obstacle(trainer, loader)
        if batch is not None and sizes.is_scaled(batch, get_saved_world_size(self._resumer.start)):
            if obstacle or resize.count_epoch_batches(loader, batch) != batch.epoch_batches:
                sizes.refuse(obstacle or "the length of the dataset has changed", batch.world_size)
            resize.scale_trainer(self._changes, trainer, loader, batch)
            if loss_scale.has_unscaled_loss(trainer):
                ratio = batch.world_size / trainer.args.world_size
                self._changes.enter_context(loss_scale.keep_loss_scale(trainer, ratio))
            scaled = batch
        else:
            # DeepSpeed's load fails with an error of its own.
            if self._resumer.saved is not None and batch is None and not trainer.is_deepspeed_enabled:
                sizes.check_unscaled(get_saved_world_size(self._resumer.start), obstacle or UNKNOWN_BATCH)
            batch = None if obstacle else resize.describe_batch(trainer, loader)
        self._loop.global_batch = batch
        if self._resumer.saved is not None:
            self._proof.load(self._resumer.saved.common.get("updates", ""))
        for name in _DERIVED_SETTINGS:
            own = getattr(trainer.args, name, None)
            if (kept := self._proof.keep_setting(name, own, scaled)) != own:
                self._changes.enter_context(override_value(trainer.args, name, kept))
        if batch is None:
            sizes.report_obstacle(obstacle)
        else:
            sizes.report(batch)

    @override
    def check_weights(self, review: WeightReview) -> None:
        self._proof.check_replicas(review, [self._trainer.optimizer])

    def _prepare_update(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._scheduled_rate = get_scheduled_rate(self._trainer.lr_scheduler)
        self._rate = self._trainer.optimizer.param_groups[0]["lr"]
        return self._loop.record_grad_norm(original, *args, **kwargs)

    @override
    def _check_update(self, loss: Any) -> bool:
        loop, control = self._loop, self._trainer.control
        if loop.global_batch is None:
            return True
        is_epoch_over = loop.position.batches >= loop.batching.batches_per_epoch or control.should_epoch_stop
        is_last = is_epoch_over or control.should_save or control.should_training_stop
        may_save = self._proof.end_update(loss, loop.grad_norm, self._rate, self._scheduled_rate, is_last=is_last)
        self._proof.probe_weights(loop.batching.batches_per_step, self._list_moving_weights)
        return may_save

    def _list_moving_weights(self) -> list[Tensor]:
        return [*self.list_weights(), *list_script_buffers(self._trainer.model)]

    def _init_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        position = original(*args, **kwargs)
        if self._resumer.saved is not None:
            vars(self._trainer.state).update(json.loads(self._resumer.saved.trainer_state))
            position = self._loop.position.epoch, self._loop.position.batches
        return position

    def _wrap_model(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        with impose_bucket_layout(self._loop.layout):
            result = original(*args, **kwargs)
        # In accelerate 1.16, an evaluation marks the model as prepared, so `prepare` later returns it unwrapped.
        is_wrapped = any(find_ddp(module) is not None for module in trainer.model_wrapped.modules())
        if trainer.args.world_size > 1 and not self._is_sharded and not is_wrapped:
            self._session.replicas.refuse_independent_ranks(
                "the Trainer has not wrapped the model in DistributedDataParallel, so each rank would train alone. "
                "That happens if evaluate() or predict() precedes train(). Set eval_on_start=True instead"
            )
        return result

    def _evaluate(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        return (
            original(*args, **kwargs) if self._resumer.saved is None else None
        )  # `eval_on_start` has already happened.

    def _run_epoch(self, original: Method, **loop: Any) -> None:
        trainer = self._trainer
        self._loop.loss = trainer._tr_loss
        if self._resumer.saved is not None:
            self._resume_epoch(self._resumer.saved, original, loop)
        elif 0 < trainer.state.max_steps <= trainer.state.global_step == self._resumer.start.step:
            trainer.control.should_training_stop = True  # The script resumes a run that has finished.
        else:
            is_resumed = loop["epoch"] == loop["epochs_trained"]
            batches = loop["steps_trained_in_current_epoch"] if is_resumed else 0
            self._loop.start_epoch(EpochPosition(epoch=loop["epoch"], batches=batches))
            original(**loop)
        self._loop.is_epoch_ending = True

    def _finish_before(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return original(*args, **kwargs)

    @override
    def _load_rng_state(self, original: Method, checkpoint: str | None) -> None:
        """Let the trainer load the generators only from a checkpoint that the script has named."""
        if not self._is_repeating:
            super()._load_rng_state(original, checkpoint)

    def _resume_epoch(self, saved: SavedLoop, run_epoch: Method, loop: dict[str, Any]) -> None:
        """Restore the state, complete the last step and run the rest of its epoch."""
        trainer = self._trainer
        step_part = self._resumer.restore(saved)
        if self._resumer.has_new_hyperparameters:
            self._proof.forget_updates()
        if self._has_new_batching and (batch := self._loop.global_batch) and batch == saved.global_batch:
            self._proof.begin_trial(
                batch,
                get_saved_world_size(self._resumer.start) or batch.world_size,
                [trainer.lr_scheduler],
                self._list_moving_weights,
                begins_epoch=self._loop.position.batches >= self._loop.batching.batches_per_epoch,
            )
        batches = self._resume_data()
        self._resumer.complete_step(saved, partial(self._resumer.log_save_evaluate, loop["start_time"]))
        position = self._loop.position
        is_over = position.batches >= self._loop.batching.batches_per_epoch
        if is_over or trainer.control.should_epoch_stop or trainer.control.should_training_stop:
            self._loop.is_exhausted = True
            batches = iter(())
        if step_part is StepPart.EPOCH:
            return
        with ExitStack() as patches:
            patches.enter_context(override_value(self, "_is_repeating", True))
            patches.enter_context(_RESUMED_LOADER.apply(lambda _, loader, __: loader, owner=trainer))
            patches.enter_context(override_value(trainer.args, "ignore_data_skip", False))
            run_epoch(
                **loop
                | {
                    "train_dataloader": _Batches(batches),
                    "resume_from_checkpoint": "",  # The trainer only compares it with None.
                    "steps_trained_in_current_epoch": position.batches,
                }
            )

    def _resume_data(self) -> Iterator[Any]:
        """Return the batches after the restored position. Even a finished epoch decides the order of the next one."""
        trainer = self._trainer
        if trainer.control.should_training_stop:
            return iter(())
        if trainer.args.ignore_data_skip and is_stream(self._loop.loader):
            self._loop.position = replace(self._loop.position, batches=0)
            self._session.checks.add_not_restored(
                "the data position (ignore_data_skip starts the stream again)",
                Check.DATA_POSITION,
                kind=Deviation.CHOSEN,
            )
        if self._has_new_batching or self._loop.recorder.batches != self._loop.position.batches:
            recorder, is_shared = self._loop.recorder, self._loop.global_batch is not None
            recorder.move_to(self._loop.position.batches, assigned=recorder.capture(), is_shared=is_shared)
        epoch = self._loop.position.epoch
        return data.resume_epoch(
            self._session, self._loop.recorder, self._loop.loader, epoch, trainer.get_resumed_dataloader
        )
