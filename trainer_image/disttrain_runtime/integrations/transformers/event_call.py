"""`EventTrainerCall`: exact resumes for any other training loop, such as the loop of transformers 4 or of a subclass.

The trainer resumes in its own way, which omits the rest of the last step and loads its next batches with other random
numbers. This class completes that step at the end of `on_train_begin`, and passes its own, verified iterator to
`get_batch_samples` for the rest of the epoch. A snapshot comes with a directory that has only the counters.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import torch
from accelerate import skip_first_batches
from torch import Tensor
from transformers.trainer_utils import TrainOutput
from typing_extensions import override

from disttrain_runtime.integrations.requirements import find_mismatch
from disttrain_runtime.integrations.transformers import data, private_api
from disttrain_runtime.integrations.transformers.call import Method, TrainerCall
from disttrain_runtime.integrations.transformers.data import Batching, EpochPosition
from disttrain_runtime.integrations.transformers.loop_state import SavedLoop, StepPart
from disttrain_runtime.integrations.transformers.progress import report_not_restored
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.client import FromSnapshot, Start, get_saved_world_size
from disttrain_runtime.recovery.data.recorder import find_length
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.ddp import impose_bucket_layout

_METHODS = Patch(
    "transformers:Trainer.{_evaluate, _maybe_log_save_evaluate}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)
_ACCELERATOR = Patch(
    "accelerate:Accelerator.{prepare_model, clip_grad_norm_}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)
_EPOCH_BEGIN = Patch(
    "transformers.trainer_callback:CallbackHandler.on_epoch_begin",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)
_SKIP_BATCHES = Patch(
    "transformers.trainer:skip_first_batches", feature=Feature.TRAINER, scope=Scope.BLOCK, is_optional=True
)
_OTHER_LOOP = "the Trainer has the loop of a subclass or of an older transformers, or uses auto_find_batch_size"


class _AlreadyFinished(BaseException):
    """Leaves a loop that would otherwise train one more step after the last one."""


class EventTrainerCall(TrainerCall):
    """A call that follows the trainer's loop through its callback events."""

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        super().__init__(trainer, session, train, arguments)
        self._can_log = not find_mismatch(trainer, private_api.STEP_END)
        self._next_epoch: EpochPosition | None = None
        """Where the trainer's next epoch starts, or None if it continues the restored one."""
        self._batches: Iterator[Any] | None = None
        """The rest of the restored epoch."""
        self._rng = b""
        """The restored generators, until the first batches are loaded."""
        self._has_resumed = False
        self._has_epochs = False
        self._is_loss_restored = False
        self._skips_evaluation = False

    @override
    def _list_patches(self) -> list[AbstractContextManager[None]]:
        trainer = self._trainer
        methods: dict[str, Method] = {"_evaluate": self._evaluate}
        if self._can_log:
            methods["_maybe_log_save_evaluate"] = self._log_step
        return [
            *super()._list_patches(),
            _METHODS.apply_each(methods, owner=trainer),
            _ACCELERATOR.apply(self._wrap_model, owner=trainer.accelerator, name="prepare_model"),
            _ACCELERATOR.apply(self._loop.record_grad_norm, owner=trainer.accelerator, name="clip_grad_norm_"),
            _EPOCH_BEGIN.apply(self._on_epoch_begin, owner=trainer.callback_handler),
            _SKIP_BATCHES.apply(self._skip_batches),
        ]

    @override
    def _enter_loop(self, start: Start) -> Any:
        if not self._resumer.is_restored_result:
            self._session.sizes.check_unscaled(get_saved_world_size(start), _OTHER_LOOP)
            self._session.sizes.report_obstacle(_OTHER_LOOP)
        try:
            if self._resumer.saved is None or not isinstance(start, FromSnapshot):
                return super()._enter_loop(start)
            with tempfile.TemporaryDirectory(prefix="disttrain-") as directory:
                Path(directory, "trainer_state.json").write_text(self._resumer.saved.trainer_state, encoding="utf-8")
                return self._train_from(Path(directory))
        except _AlreadyFinished:
            return self._return_earlier_result()

    @override
    def _list_state_fields(self) -> list[str]:
        return [field.name for field in fields(self._trainer.state)]

    def _return_earlier_result(self) -> Any:
        trainer = self._trainer
        if self._rng:
            restore_rng(self._rng)
        self._finish()
        if trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
            trainer._load_best_model()
        trainer.control = trainer.callback_handler.on_train_end(trainer.args, trainer.state, trainer.control)
        trainer.is_in_train = False
        summaries = [entry for entry in trainer.state.log_history if "train_loss" in entry] or [{}]
        metrics = {name: value for name, value in summaries[-1].items() if name != "step"}
        return TrainOutput(trainer.state.global_step, metrics.get("train_loss", 0.0), metrics)

    # Resuming

    def _wrap_model(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        with impose_bucket_layout(self._loop.layout):
            return original(*args, **kwargs)

    @override
    def _on_train_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        trainer.control = super()._on_train_begin(original, *args, **kwargs)
        accumulation = trainer.args.gradient_accumulation_steps
        self._loop.loss = torch.zeros((), device=trainer.args.device)
        self._loop.batching = Batching(
            samples_per_batch=trainer.args.train_batch_size * trainer.args.world_size,
            batches_per_step=accumulation,
            batches_per_epoch=find_length(self._loop.loader) or trainer.state.max_steps * accumulation,
        )
        epoch, steps = divmod(trainer.state.global_step, self._loop.batching.steps_per_epoch)
        self._next_epoch = EpochPosition(
            epoch=epoch, batches=0 if trainer.args.ignore_data_skip else steps * accumulation
        )
        if self._has_resumed:
            report_not_restored(self._session, "the training state", "the Trainer has started its loop again", *Check)
            self._batches = None
        elif self._resumer.saved is not None:
            self._resume(self._resumer.saved, is_epoch_over=not steps)
        return trainer.control

    def _resume(self, saved: SavedLoop, *, is_epoch_over: bool) -> None:
        """Restore the state and complete the last step, and also its epoch if the trainer will start the next one."""
        trainer = self._trainer
        loop = self._loop
        loop.position = EpochPosition(**saved.common["position"])
        self._loop.send_event("on_epoch_begin")
        step_part = self._resumer.restore(saved)
        batches = None
        if not trainer.control.should_training_stop and self._check_position(saved):
            batches = data.resume_epoch(
                self._session, loop.recorder, loop.loader, loop.position.epoch, skip_first_batches
            )
        self._resumer.complete_step(saved, self._repeat_logging)
        if step_part < StepPart.EPOCH and (is_epoch_over or trainer.control.should_training_stop):
            trainer.control = trainer.callback_handler.on_epoch_end(trainer.args, trainer.state, trainer.control)
            self._repeat_logging()
        control = trainer.control
        if control.should_training_stop or (batches is not None and not is_epoch_over):
            loop.is_exhausted = loop.is_epoch_ending or control.should_epoch_stop
            self._batches = iter(()) if loop.is_exhausted else batches
            self._next_epoch = None
        if control.should_training_stop and self._can_log:  # The loop may end without looking at its sum again.
            self._finish()
            trainer._total_loss_scalar += float(loop.loss)
        self._is_loss_restored = not control.should_training_stop
        self._has_resumed = True
        self._skips_evaluation = True
        self._rng = capture_rng() if not is_epoch_over or control.should_training_stop else b""

    def _check_position(self, saved: SavedLoop) -> bool:
        """Return whether the trainer expects the batches after the saved position, and report it if it does not."""
        loop = self._loop
        position = loop.position
        if position.batches >= loop.batching.batches_per_epoch:
            position = EpochPosition(epoch=position.epoch + 1)
        old = Batching(**saved.common["batching"])
        kind = Deviation.CHOSEN  # Only a setting changes the batch, or a resize that a setting allows.
        if replace(old, batches_per_epoch=loop.batching.batches_per_epoch) != loop.batching:
            reason = "the number of ranks or the batch size has changed, so the Trainer repeats or skips samples"
        elif not loop.recorder.batches:  # The loop loads its batches by itself.
            self._session.checks.add_unchecked("the data position in a custom training loop")
            return False
        elif position == self._next_epoch:
            return True
        elif self._trainer.args.ignore_data_skip:
            reason = "ignore_data_skip is set"
        elif find_length(loop.loader) is None:  # The trainer takes all earlier steps for a part of its first epoch.
            return True
        else:
            reason = "the Trainer assumes that all epochs had their full length"
            kind = Deviation.INCOMPLETE
        report_not_restored(self._session, "the data position", reason, Check.DATA_POSITION, kind=kind)
        return False

    def _repeat_logging(self) -> None:
        trainer = self._trainer
        if self._can_log:
            self._resumer.log_save_evaluate(time.time())  # noqa: TID251
        elif trainer.control.should_evaluate or trainer.control.should_save:
            state = f"the evaluation and the save after step {trainer.state.global_step}"
            kind = Deviation.REPORTING
            if trainer.args.metric_for_best_model:  # Early stopping, the schedule or the best model depends on it.
                kind = Deviation.INCOMPLETE
            report_not_restored(self._session, state, "this version of transformers cannot repeat them", kind=kind)

    def _evaluate(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        return None if self._skips_evaluation else original(*args, **kwargs)  # `eval_on_start` has already happened.

    def _skip_batches(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Keep the trainer from starting a second pass over the data, which would advance the sampler."""
        return original(*args, **kwargs) if self._batches is None else ()

    @override
    def _load_rng_state(self, original: Method, checkpoint: str | None) -> None:
        if not self._has_resumed or self._trainer.args.device.type not in private_api.DEVICES:
            super()._load_rng_state(original, checkpoint)
        elif self._rng:
            restore_rng(self._rng)

    # Epochs and steps

    def _on_epoch_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        control = self._trainer.control
        if self._next_epoch is not None:
            control = original(*args, **kwargs)
            self._batches = None
            self._loop.start_epoch(self._next_epoch)
        self._next_epoch = EpochPosition(epoch=self._loop.position.epoch + 1)
        self._has_epochs = True
        self._skips_evaluation = False
        return control

    @property
    def _has_other_epoch_numbers(self) -> bool:
        """Whether the trainer counts its epochs from 0 again, as it does for a stream without a length."""
        return self._has_resumed and find_length(self._loop.loader) is None

    @override
    def _load_batches(self, original: Method, iterator: Iterator[Any], count: int, *args: Any, **kwargs: Any) -> Any:
        if not self._has_epochs or self._loop.loader is None:  # The position in such a loop is unknown.
            return original(iterator, count, *args, **kwargs)
        if self._has_other_epoch_numbers and (self._rng or not self._loop.position.batches):
            data.set_epoch(self._loop.loader, self._loop.position.epoch)
        if self._batches is not None:
            iterator = self._batches
            if self._rng:
                restore_rng(self._rng)
                self._rng = b""
        return super()._load_batches(original, iterator, count, *args, **kwargs)

    @override
    def _on_step_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        state = self._trainer.state
        if (
            self._loop.has_finished
            or self._resumer.is_restored_result
            or 0 < state.max_steps <= state.global_step == self._resumer.start.step
        ):
            raise _AlreadyFinished
        self._skips_evaluation = False
        self._loop.is_epoch_ending = False
        if not self._loop.recorder.batches:
            self._session.begin_step()
        return super()._on_step_begin(original, *args, **kwargs)

    @override
    def _add_loss(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        loss = super()._add_loss(original, *args, **kwargs)
        if type(loss) is Tensor:  # The trainer keeps this sum in a local variable.
            self._loop.loss = self._loop.loss + loss.detach().mean().nan_to_num(0, 0, 0).to(self._loop.loss.device)
        return loss

    @override
    def _on_step_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        position = self._loop.position
        if self._has_other_epoch_numbers and position.batches:
            self._trainer.state.epoch = position.epoch + position.batches / self._loop.batching.batches_per_epoch
        return super()._on_step_end(original, *args, **kwargs)

    @override
    def _on_epoch_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        return self._trainer.control if self._loop.is_epoch_ending else super()._on_epoch_end(original, *args, **kwargs)

    def _log_step(self, original: Method, tr_loss: Any, *args: Any, **kwargs: Any) -> None:
        if type(tr_loss) is Tensor:
            if self._is_loss_restored:
                tr_loss.copy_(self._loop.loss)
            self._is_loss_restored = False
            self._loop.loss = tr_loss
        original(tr_loss, *args, **kwargs)
        if self._loop.is_epoch_ending and self._trainer.control.should_training_stop:
            self._finish()  # The result must not include the trainer's summary, which a later start logs again.
