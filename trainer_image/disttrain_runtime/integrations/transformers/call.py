"""`TrainerCall`: the hooks through which a `TrainingSession` follows one call of `Trainer.train`.

It relies on the callback events and on `_save_checkpoint`, which have been stable since transformers 4.4x. The hooks
wrap the trainer's `CallbackHandler` rather than join its list, so that they run before or after all callbacks.

Each step has one sync point, after the `on_step_end` callbacks.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers.trainer_utils import get_last_checkpoint
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.integrations.transformers import weights
from disttrain_runtime.integrations.transformers.best_model import BestModel
from disttrain_runtime.integrations.transformers.live_state import is_sharded_at_load, make_live_state
from disttrain_runtime.integrations.transformers.loop_state import (
    TRAINED_FIELDS,
    LoopState,
    SavedLoop,
    encode_trainer_state,
    read_saved_loop,
)
from disttrain_runtime.integrations.transformers.progress import ProgressReporter
from disttrain_runtime.integrations.transformers.resumer import TrainerResumer
from disttrain_runtime.integrations.transformers.roots import find_state_roots
from disttrain_runtime.integrations.transformers.script_saves import ScriptSaver
from disttrain_runtime.integrations.transformers.writer import CheckpointWriter
from disttrain_runtime.recovery.client import Capture, SaveReason, SessionClient, Start, get_checkpoint_path
from disttrain_runtime.recovery.data.recorder import DataRecorder
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import from_bytes
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value
from disttrain_runtime.torch_compat.ddp import find_ddp, read_needed_layouts

Method = Callable[..., Any]

_METHODS = Patch(
    "transformers:Trainer.{get_batch_samples, training_step, _get_learning_rate, _save_checkpoint, "
    "_load_from_checkpoint, _load_rng_state, _load_optimizer_and_scheduler, _load_best_model, evaluate}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)
_EVENTS = Patch(
    "transformers.trainer_callback:CallbackHandler.{on_train_begin, on_step_begin, on_step_end, on_epoch_end, "
    "on_log, on_train_end}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)
_LOAD_ENGINE = Patch(
    "transformers.trainer:deepspeed_load_checkpoint", feature=Feature.TRAINER, scope=Scope.BLOCK, is_optional=True
)


def is_sharded(trainer: Any) -> bool:
    """Return whether the ranks hold different parts of the model or of the optimizer."""
    parallelism = getattr(trainer.accelerator, "parallelism_config", None)
    return bool(
        trainer.is_deepspeed_enabled
        or trainer.is_fsdp_enabled
        or is_sharded_at_load(trainer)
        or getattr(parallelism, "total_size", 1) != getattr(parallelism, "dp_replicate_size", 1)
        or any(type(parameter.data).__name__ == "DTensor" for parameter in trainer.model.parameters())
    )


class TrainerCall(SessionClient):
    """One call of `Trainer.train`, as the client of a `TrainingSession`. A subclass resumes the loop."""

    is_capture_read_only = True
    _writer_class = CheckpointWriter
    _resumer_class = TrainerResumer

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        """Prepare the call `train(trainer, **arguments)`, where `train` is the method without the integration."""
        self._trainer = trainer
        self._session = session
        self._train = train
        self._arguments = dict(arguments)
        self._changes = ExitStack()
        """Undoes the changes to the trainer at the end of the call."""
        sharded = self._is_sharded = is_sharded(trainer)
        self._live = make_live_state(trainer)
        loop = self._loop = LoopState(trainer, DataRecorder(session.checks, opens_lazily=True))
        self._progress = ProgressReporter(trainer, session, loop)
        self._best_model = BestModel(trainer, session, sharded)
        self._writer = self._writer_class(trainer, session, loop, self._live, is_sharded=sharded)
        self._saver = ScriptSaver(trainer, session, loop, self._writer, self._best_model, sharded)
        ignored_keys = arguments.get("ignore_keys_for_eval")
        self._resumer = self._resumer_class(trainer, session, loop, self._saver, sharded, ignored_keys)
        self._learning_rate: float | None = None
        self._has_begun = self._has_stepped = False

    def run(self) -> Any:
        """Train, and return the trainer's result. Collective."""
        with self._changes:
            for patch in self._list_patches():
                self._changes.enter_context(patch)
            named = _find_named_checkpoint(self._arguments.get("resume_from_checkpoint"), self._trainer.args.output_dir)
            with self._session.protect(self, named, _read_step) as start:
                return self.train(start)

    def _list_patches(self) -> list[AbstractContextManager[None]]:
        """Return the patches for the call. They skip missing methods, and `private_api` lists the required ones."""
        methods: dict[str, Handler] = {
            "get_batch_samples": self._load_batches,
            "training_step": self._add_loss,
            "_get_learning_rate": self._record_learning_rate,
            "_save_checkpoint": self._saver.save,
            "_load_from_checkpoint": self._resumer.load_weights,
            "_load_rng_state": self._load_rng_state,
            "_load_optimizer_and_scheduler": self._resumer.load_optimizer,
            "_load_best_model": self._load_best_model,
            "evaluate": self._evaluate_average,
        }
        events: dict[str, Handler] = {
            "on_train_begin": self._on_train_begin,
            "on_step_begin": self._on_step_begin,
            "on_step_end": self._on_step_end,
            "on_epoch_end": self._on_epoch_end,
            "on_log": self._progress.on_log,
            "on_train_end": self._on_train_end,
        }
        return [
            _METHODS.apply_each(methods, owner=self._trainer),
            _EVENTS.apply_each(events, owner=self._trainer.callback_handler),
            _LOAD_ENGINE.apply(self._resumer.load_engine),
        ]

    def train(self, start: Start) -> Any:
        """Enter the trainer's loop where the session has decided."""
        self._resumer.start = start
        if (position := self._session.read_position()) is not None:
            saved = self._resumer.saved = SavedLoop.from_position(position)
            self._loop.layout = saved.layout
        with override_value(self._saver, "is_in_loop", True):
            if not self._resumer.is_restored_result:
                return self._enter_loop(start)
            # A call that finished earlier must not delete the checkpoints in `output_dir`, which a later call wrote.
            with override_value(self._trainer.args, "save_total_limit", None):
                return self._enter_loop(start)

    def _enter_loop(self, start: Start) -> Any:
        path = get_checkpoint_path(start)
        if path is not None and self._resumer.saved is None:
            self._resumer.check_world_size(path)
        return self._train_from(path)

    def _train_from(self, path: Path | None) -> Any:
        return self._train(self._trainer, **self._arguments | {"resume_from_checkpoint": path and str(path)})

    # The interface of a `SessionClient`

    @override
    def list_weights(self) -> list[Tensor]:
        """Return this rank's part of each parameter."""
        return self._live.list_weights()

    @override
    def count_shards(self, world_size: int) -> int:
        """Return the n for which rank r holds shard r modulo n."""
        return self._live.count_shards(world_size)

    @override
    def list_wrappers(self) -> list[torch.nn.Module]:
        """Return the model as the trainer has wrapped it."""
        return [self._trainer.model_wrapped]

    @override
    def capture(self) -> Capture:
        """Return the fields of a `SavedLoop`, and the live weights."""
        saved = SavedLoop(
            common=self._loop.describe(),
            local=from_bytes(self._loop.capture_local()),
            layout=self._loop.layout,
            trainer_state=encode_trainer_state(self._trainer.state, self._list_state_fields()),
            schedule=self._loop.get_schedule(),
        )
        return Capture(position=saved.to_position(), state=self._live.state_dict())

    def _list_state_fields(self) -> Sequence[str]:
        # Only a save updates the states of the callbacks, and only a save needs them to be JSON.
        return (*TRAINED_FIELDS, "stateful_callbacks") if self._loop.is_script_saving else TRAINED_FIELDS

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the state that the trainer would have loaded from a checkpoint, other than the optimizer."""
        assert self._resumer.saved is not None
        self._live.load_state_dict(state)
        self._loop.restore_schedule(self._resumer.saved.schedule)

    @override
    def read_position(self, directory: Path) -> dict[str, Any] | None:
        """Return the fields of a `SavedLoop`."""
        return read_saved_loop(directory, self._session.group.rank)

    @override
    def save_files(self, draft: Draft) -> None:
        """Have the trainer write a checkpoint that only goes to the volume. Collective."""
        self._writer.write(draft)

    # The set-up

    def _on_train_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._resumer.read_hyperparameters()
        control = original(*args, **kwargs)
        roots = find_state_roots(self._trainer, is_sharded=self._is_sharded)
        roots = replace(roots, track_loaders=self._resumer.other_loaders.track)
        if get_checkpoint_path(self._resumer.start) is not None and not weights.has_adapters(self._trainer.model):
            roots = replace(roots, omits_frozen=False)  # The trainer has replaced the weights that the set-up builds.
        self._session.track_state(self._live.prepare_tracking(self._session, roots))
        self._has_begun = True
        for logs in self._trainer.state.log_history:
            self._progress.record_metrics({name: value for name, value in logs.items() if name != "step"})
        return control

    def _load_rng_state(self, original: Method, checkpoint: str | None) -> None:
        """Allow NumPy's arrays, which transformers before 4.47 saves but cannot load with a current torch."""
        numpy = sys.modules["numpy"]
        array = numpy.zeros(1, dtype="uint32")
        with torch.serialization.safe_globals([array.__reduce__()[0], numpy.ndarray, numpy.dtype, type(array.dtype)]):
            original(checkpoint)
        if not self._loop.position.batches:  # The epoch starts from these generators.
            self._loop.start_epoch(self._loop.position)

    # Steps

    def _load_batches(self, original: Method, iterator: Iterator[Any], count: int, *args: Any, **kwargs: Any) -> Any:
        if self._loop.is_exhausted:  # The trainer asks a stream that has ended once for every remaining step.
            return original(iterator, count, *args, **kwargs)
        self._session.begin_step()
        with self._loop.recorder.record_load(iterator) as batches:
            result = original(batches, count, *args, **kwargs)
        self._loop.position = replace(self._loop.position, batches=self._loop.recorder.batches)
        self._loop.is_exhausted = not result[0]
        return result

    def _on_step_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._loop.is_in_step = self._resumer.is_past_set_up = True
        self._learning_rate = None
        self._session.status.enter_phase(Phase.BACKWARD)
        return original(*args, **kwargs)

    def _add_loss(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        loss = original(*args, **kwargs)  # It is already divided by the number of accumulated batches.
        if isinstance(loss, Tensor) and type(loss) is Tensor:
            self._progress.step_loss = loss.detach().mean() + (
                self._progress.step_loss if self._progress.step_loss is not None else 0
            )
        return loss

    def _record_learning_rate(self, original: Method) -> Any:
        """Note the rate that the trainer will log. Asking for it once more could wait for the device."""
        self._learning_rate = original()
        return self._learning_rate

    def _on_step_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if not self._has_stepped:
            self._inspect_first_step()
            self._has_stepped = True
        self._loop.learning_rate = self._learning_rate
        self._session.end_step(trainer.state.global_step)
        control = trainer.control = original(*args, **kwargs)
        self._loop.is_in_step = False
        if control.should_training_stop or control.should_evaluate or control.should_save:
            self._session.replicas.average()
        may_save = self._check_update(self._progress.step_loss)
        self._progress.record_step()
        if not may_save:
            return trainer.control
        # This precedes the trainer's evaluation, which may outlast the grace period.
        self._session.sync(
            script_saves=control.should_save and self._writer.can_use_script_checkpoints,
            is_last=control.should_training_stop,
        )
        return trainer.control

    def _check_update(self, loss: Tensor | None) -> bool:
        """Return whether the state after an update may be saved, which is in doubt for a moment after a resize."""
        return True

    def _evaluate_average(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Average the replicas also for an evaluation that a callback starts. Collective, as the evaluation is."""
        if (
            self._resumer.is_past_set_up
        ):  # A resume repeats the evaluations at the start, which must not change the replicas.
            self._session.replicas.average()
        return original(*args, **kwargs)

    def _inspect_first_step(self) -> None:
        """Read DDP's buckets, and report any obstacle to a recovery. Collective."""
        trainer = self._trainer
        ddp = find_ddp(trainer.model_wrapped)
        if self._loop.layout is None and ddp is not None:
            self._loop.layout = next(iter(read_needed_layouts([ddp], self._session.group.world_size)), None)
        if not self._has_begun:
            self._session.disable_snapshots("the training loop does not send on_train_begin")
        if not trainer.is_deepspeed_enabled:
            self._resumer.check_scheduler()

    def _on_epoch_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._loop.is_epoch_ending = True
        self._loop.is_in_step = False
        self._session.end_epoch()
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)
        return original(*args, **kwargs)

    def _on_train_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        if not self._session.is_protecting:
            return original(*args, **kwargs)
        self._saver.share_rotation()  # With a limit of 1, the trainer has just deleted all but the best checkpoint.
        if self._trainer.args.load_best_model_at_end:  # It was checked after the report of the last step.
            self._session.checks.publish(self._session.group)
        return original(*args, **kwargs)

    def _finish(self) -> None:
        """Save the result before the best model replaces it, so that a later start does not train again."""
        if not self._loop.has_finished:
            if not self._resumer.is_restored_result:
                self._best_model.copy_final()
                self._session.save(SaveReason.RESULT)
            self._progress.update_position()
            self._session.finish_steps()
            self._loop.has_finished = True
            self._best_model.find(self._resumer.start)

    def _load_best_model(self, original: Method) -> None:
        self._finish()
        self._best_model.load(original, self._resumer.start)


def _read_step(checkpoint: Path) -> int:
    with suppress(OSError, ValueError, KeyError):  # The trainer reports the problem of the checkpoint.
        return int(json.loads((checkpoint / "trainer_state.json").read_bytes())["global_step"])
    return 0


def _find_named_checkpoint(named: Any, output_dir: str) -> Path | None:
    if named is True:
        named = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None
    return Path(named) if named else None
