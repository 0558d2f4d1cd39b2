"""`TrainerCall`: progress, sync points, verified checkpoints and graceful stops for one call of `Trainer.train`.

It relies on the callback events and on `_save_checkpoint`, which have been stable since transformers 4.4x. The hooks
wrap the trainer's `CallbackHandler` rather than join its list, so that they run before or after all callbacks.

The trainer makes every checkpoint itself. Checkpoints that the script asks for go to `output_dir` as always, and are
then linked into the job's volume. Checkpoints that `spec.checkpoint` or SIGTERM asks for go only to the volume, so they
do not count against `save_total_limit`, and a thread writes their large files (see `deferred_saves`).

Each step has one sync point, after the `on_step_end` callbacks. A save of the script also takes a snapshot.
"""

from __future__ import annotations

import io
import json
import math
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import Trainer, TrainerCallback
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME
from transformers.trainer_utils import get_last_checkpoint
from typing_extensions import override

from disttrain_contract.paths import CHECKPOINTS, step_dir_name
from disttrain_contract.stall import Phase
from disttrain_runtime.integrations.transformers import weights
from disttrain_runtime.integrations.transformers.best_model import (
    BestModelCopies,
    compare_best_model,
    record_best_model,
)
from disttrain_runtime.integrations.transformers.deferred_saves import defer_large_files
from disttrain_runtime.integrations.transformers.export import ShardedExport
from disttrain_runtime.integrations.transformers.live_state import (
    LiveEngine,
    LiveShard,
    LiveState,
    is_sharded_at_load,
    uses_fsdp2,
)
from disttrain_runtime.integrations.transformers.loop_state import (
    TRAINED_FIELDS,
    LoopState,
    SavedLoop,
    StepPart,
    encode_trainer_state,
    read_saved_loop,
    write_saved_loop,
)
from disttrain_runtime.integrations.transformers.roots import find_state_roots, follow_evaluation_loaders, is_custom
from disttrain_runtime.integrations.transformers.saved_files import SavedFiles, are_files_intact, record_files
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.client import (
    Capture,
    Finished,
    Fresh,
    FromScript,
    FromSnapshot,
    SaveReason,
    SessionClient,
    Start,
    get_checkpoint_path,
    get_saved_world_size,
    has_optimizers,
)
from disttrain_runtime.recovery.data.passes import OtherLoaders
from disttrain_runtime.recovery.data.recorder import DataRecorder
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import capture_rng, from_bytes, preserve_rng, restore_rng
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.durable import copy_with_times
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value
from disttrain_runtime.torch_compat.ddp import BucketLayout, find_ddp, read_needed_layouts
from disttrain_runtime.training_calls.hyperparameters import InitialHyperparameters

Method = Callable[..., Any]

_OWN_SAVE_ARGUMENTS = {
    "save_only_model": False,
    "save_on_each_node": False,
    "save_total_limit": None,
    "push_to_hub": False,
    "save_strategy": "no",  # The trainer then does not look for its best checkpoint in our directory.
}
_UNREPORTED_LOGS = frozenset({"epoch", "total_flos"})
_TIMING_SUFFIXES = ("_runtime", "_per_second", "_preparation_time")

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
_RESTORE_LOCATION = Patch("torch.serialization:default_restore_location", feature=Feature.TRAINER, scope=Scope.BLOCK)
SAVE_METHODS = Patch(
    "transformers:Trainer.{_get_output_dir, _save_optimizer_and_scheduler, save_model}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)


def _select_metrics(logs: Mapping[str, Any]) -> dict[str, float]:
    return {
        name: float(value)
        for name, value in logs.items()
        if isinstance(value, int | float) and name not in _UNREPORTED_LOGS and not name.endswith(_TIMING_SUFFIXES)
    }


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

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        """Prepare the call `train(trainer, **arguments)`, where `train` is the method without the integration."""
        self._trainer = trainer
        self._session = session
        self._train = train
        self._arguments = dict(arguments)
        self._changes = ExitStack()
        """Undoes the changes to the trainer at the end of the call."""
        self._is_sharded = is_sharded(trainer)
        self._export = ShardedExport(trainer)
        self._best_copy: Path | None = None
        self._start: Start = Fresh()
        self._step_loss: Tensor | None = None
        self._has_finished = False
        self._loop = LoopState(trainer, DataRecorder(session.checks, opens_lazily=True))
        self._hyperparameters = InitialHyperparameters(session)
        self._loop.describe_hyperparameters = self._hyperparameters.save
        self._has_new_hyperparameters = False
        self._other_loaders = OtherLoaders(lambda: [trainer.callback_handler.train_dataloader])
        self._saved: SavedLoop | None = None
        self._learning_rate: float | None = None
        self._has_begun = False
        self._is_in_loop = False
        self._is_in_step = False
        self._is_script_saving = False
        self._saved_files: SavedFiles | None = None
        """The record of the script's save, from the end of its writes to the end of its snapshot."""
        self._has_stepped = self._is_past_set_up = False
        self._layout: BucketLayout | None = None
        self._live = LiveShard(trainer) if uses_fsdp2(trainer) else LiveState(trainer)
        if trainer.is_deepspeed_enabled:
            self._live = LiveEngine(trainer)

    def run(self) -> Any:
        """Train, and return the trainer's result. Collective."""
        with self._changes:
            for patch in self._list_patches():
                self._changes.enter_context(patch)
            with self._session.protect(self, self._find_named_checkpoint(), _read_step) as start:
                return self.train(start)

    def _list_patches(self) -> list[AbstractContextManager[None]]:
        """Return the patches for the call. They skip missing methods, and `private_api` lists the required ones."""
        methods: dict[str, Handler] = {
            "get_batch_samples": self._load_batches,
            "training_step": self._add_loss,
            "_get_learning_rate": self._record_learning_rate,
            "_save_checkpoint": self._save_for_script,
            "_load_from_checkpoint": self._load_weights,
            "_load_rng_state": self._load_rng_state,
            "_load_optimizer_and_scheduler": self._load_optimizer,
            "_load_best_model": self._load_best_model,
            "evaluate": self._evaluate_average,
        }
        events: dict[str, Handler] = {
            "on_train_begin": self._on_train_begin,
            "on_step_begin": self._on_step_begin,
            "on_step_end": self._on_step_end,
            "on_epoch_end": self._on_epoch_end,
            "on_log": self._on_log,
            "on_train_end": self._on_train_end,
        }
        return [
            _METHODS.apply_each(methods, owner=self._trainer),
            _EVENTS.apply_each(events, owner=self._trainer.callback_handler),
            _LOAD_ENGINE.apply(self._load_engine),
        ]

    def _find_named_checkpoint(self) -> Path | None:
        named = self._arguments.get("resume_from_checkpoint")
        output_dir = self._trainer.args.output_dir
        if named is True:
            named = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None
        return Path(named) if named else None

    def train(self, start: Start) -> Any:
        """Enter the trainer's loop where the session has decided."""
        self._start = start
        if (position := self._session.read_position()) is not None:
            self._saved = SavedLoop.from_position(position)
            self._layout = self._saved.layout
        with override_value(self, "_is_in_loop", True):
            if not self._is_restored_result:
                return self._enter_loop(start)
            # A call that finished earlier must not delete the checkpoints in `output_dir`, which a later call wrote.
            with override_value(self._trainer.args, "save_total_limit", None):
                return self._enter_loop(start)

    def _enter_loop(self, start: Start) -> Any:
        path = get_checkpoint_path(start)
        if path is not None and self._saved is None:
            self._check_world_size(path)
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
            common=self._loop.describe(self._step_part),
            local=from_bytes(self._loop.capture_local(self._saved_files)),
            layout=self._layout,
            trainer_state=encode_trainer_state(self._trainer.state, self._list_state_fields()),
            schedule=self._loop.get_schedule(),
        )
        return Capture(position=saved.to_position(), state=self._live.state_dict())

    def _list_state_fields(self) -> Sequence[str]:
        # Only a save updates the states of the callbacks, and only a save needs them to be JSON.
        return (*TRAINED_FIELDS, "stateful_callbacks") if self._is_script_saving else TRAINED_FIELDS

    @property
    def _step_part(self) -> StepPart:
        if self._loop.is_epoch_ending:
            return StepPart.EPOCH
        return StepPart.STEP if self._is_script_saving else StepPart.CALLBACKS

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the state that the trainer would have loaded from a checkpoint, other than the optimizer."""
        assert self._saved is not None
        self._live.load_state_dict(state)
        self._loop.restore_schedule(self._saved.schedule)

    @override
    def read_position(self, directory: Path) -> dict[str, Any] | None:
        """Return the fields of a `SavedLoop`."""
        return read_saved_loop(directory, self._session.group.rank)

    @override
    def save_files(self, draft: Draft) -> None:
        """Have the trainer write a checkpoint that only goes to the volume. Collective."""
        session = self._session
        with draft.catch_collective_errors() if self._is_sharded else draft.catch_write_errors():
            self._write_trainer_files(draft)
        self._write_state(draft)
        session.group.barrier()
        if session.directory.is_owner:
            self._move_trainer_files(draft.path)
        if draft.is_result and session.group.is_rank_zero:
            self._export.add_joined_weights(draft.path)

    # Resuming

    def _on_train_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._read_hyperparameters()
        control = original(*args, **kwargs)
        roots = find_state_roots(self._trainer, is_sharded=self._is_sharded)
        roots = replace(roots, track_loaders=self._other_loaders.track)
        if get_checkpoint_path(self._start) is not None and not weights.has_adapters(self._trainer.model):
            roots = replace(roots, omits_frozen=False)  # The trainer has replaced the weights that the set-up builds.
        self._session.track_state(self._live.prepare_tracking(self._session, roots))
        self._has_begun = True
        for logs in self._trainer.state.log_history:
            self._record_metrics({name: value for name, value in logs.items() if name != "step"})
        return control

    def _read_hyperparameters(self) -> None:
        """Record the optimizer's settings before the trainer loads a checkpoint, or else before training begins."""
        if not self._trainer.is_deepspeed_enabled:  # Its engine has already loaded the checkpoint.
            self._hyperparameters.read([self._trainer.optimizer])

    def _restore(self, saved: SavedLoop) -> StepPart:
        """Restore and check the state that the trainer has not loaded, and return how far the last step had come."""
        step_part = self._loop.restore(saved, is_finished=self._is_restored_result)
        self._session.restore()  # Not earlier, because the set-up hooks must see the initial weights.
        self._saved = None
        for loaders in (self._other_loaders, follow_evaluation_loaders(self._trainer)):
            if loaders is not None and not self._is_restored_result:
                loaders.report_unknown(self._session.checks)
        if names := self._loop.compare_schedule(saved.schedule):
            self._session.checks.add_not_restored(f"the learning rate schedule ({summarize_names(names)})")
        if not self._is_restored_result:
            self._has_new_hyperparameters = self._hyperparameters.apply(
                saved.common.get("hyperparameters", ""), [self._trainer.optimizer], [self._trainer.lr_scheduler]
            )
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)
        return step_part

    def _complete_step(self, saved: SavedLoop, log_save_evaluate: Callable[[], None]) -> None:
        """Run the work that was still to follow the restored step, other than the end of its epoch."""
        self._is_past_set_up = True
        if saved.step_part is StepPart.CALLBACKS:
            log_save_evaluate()
        elif self._trainer.control.should_save:
            self._complete_save(saved.saved_files)

    def _complete_save(self, saved: SavedFiles | None) -> None:
        """Continue from state that was kept inside a save of the script, and so before the `on_save` callbacks.

        The files are written again if they were lost with a pod or changed, as by a callback. In either case they are
        committed, because the failure may have interrupted the commit or the upload. Collective.
        """
        trainer = self._trainer
        if self._has_code_around_save():
            self._session.checks.add_unchecked("what the subclass's _maybe_log_save_evaluate does around a save")
        if isinstance(self._start, FromSnapshot) or (self._has_save_callback() and not self._is_restored_result):
            source = self._locate_script_checkpoint()
            if self._can_keep_files(saved, source):
                self._save_and_commit(source, partial(self._repeat_push, source), kept=saved)
            else:
                self._save_and_commit(source, self._run_extra_save)
            self._send_event("on_save")
        trainer.control.should_save = False

    def _can_keep_files(self, saved: SavedFiles | None, source: Path) -> bool:
        """Return whether all ranks find the script's checkpoint as its save has left it. Collective."""
        group, directory = self._session.group, self._session.directory
        is_moved = directory.gathers(source)
        is_resized = get_saved_world_size(self._start) != group.world_size
        # A commit finds the shards in other pods by the changes of the save, so it would omit unchanged ones.
        if is_resized or (is_moved and self._is_sharded) or not self._can_use_script_checkpoints:
            saved = None
        verified = None
        if group.is_rank_zero and directory.path is not None:
            verified = directory.path / CHECKPOINTS / directory.find_call_name() / step_dir_name(self._start.step)
        return are_files_intact(group, saved, source, verified, needs_commit=is_moved)

    def _repeat_push(self, source: Path) -> None:
        """Start the upload to the Hub again. It runs in a thread, so the failure may have interrupted it."""
        if self._trainer.args.push_to_hub:
            with preserve_rng():
                self._trainer._push_from_checkpoint(str(source))

    def _has_code_around_save(self) -> bool:
        method = getattr(type(self._trainer), "_maybe_log_save_evaluate", None)
        return method is not getattr(Trainer, "_maybe_log_save_evaluate", None)

    def _has_save_callback(self) -> bool:
        return any(
            is_custom(callback) and getattr(type(callback), "on_save", None) is not TrainerCallback.on_save
            for callback in self._trainer.callback_handler.callbacks
        )

    def _send_event(self, event: str) -> None:
        """Call the callbacks without the hooks of this class."""
        trainer = self._trainer
        handler = trainer.callback_handler
        trainer.control = getattr(type(handler), event)(handler, trainer.args, trainer.state, trainer.control)

    def _log_save_evaluate(self, start_time: float) -> None:
        """Log, evaluate and save as the callbacks have asked after the restored step."""
        loop = self._loop
        model = self._trainer.model_wrapped
        ignored = self._arguments.get("ignore_keys_for_eval")
        self._trainer._maybe_log_save_evaluate(
            loop.loss,
            loop.grad_norm,
            model,
            None,
            loop.position.epoch,
            ignored,
            start_time,
            learning_rate=loop.learning_rate,
        )

    def _load_weights(self, original: Method, checkpoint: str, *args: Any, **kwargs: Any) -> None:
        """Load all weights of the checkpoint from which training resumes, and change nothing else."""
        if self._is_snapshot_pending:
            return
        if self._is_sharded or self._has_finished:  # A subclass may also load its best model with this method.
            original(checkpoint, *args, **kwargs)
            return
        model = self._trainer.model
        path = Path(checkpoint)
        rng = capture_rng()
        flags = [(parameter, parameter.requires_grad) for parameter in model.parameters()]
        with weights.convert_loaded_weights(model, path, fits_buffers=not isinstance(self._start, FromScript)) as names:
            # The trainer cannot load an adapter that `PreTrainedModel.add_adapter` has added.
            if not (vars(model).get("_hf_peft_config_loaded") and (path / weights.OMITTED_WEIGHTS_FILE).exists()):
                original(checkpoint, *args, **kwargs)
        names.accepted |= weights.load_omitted_weights(model, path)
        restore_rng(rng)
        for parameter, flag in flags:
            parameter.requires_grad_(flag)
        if isinstance(self._start, FromScript) and (missing := names.find_missing(model, path)):
            lost = f"the weights {summarize_names(missing)}"  # The script has asked for this checkpoint.
            self._report_not_restored(lost, f"{path} lacks them", Check.WEIGHTS, kind=Deviation.CHOSEN)

    def _load_engine(self, original: Method, *args: Any, **kwargs: Any) -> None:
        if not self._is_snapshot_pending:
            original(*args, **kwargs)

    def _report_not_restored(
        self, state: str, reason: str, *parts: Check, kind: Deviation = Deviation.INCOMPLETE
    ) -> None:
        """Say in the status that the result differs from the result of an undisturbed run."""
        self._session.status.add_note(f"{state} could not be restored: {reason}")
        self._session.checks.add_not_restored(f"{state} ({reason})", *parts, kind=kind)

    def _load_rng_state(self, original: Method, checkpoint: str | None) -> None:
        """Allow NumPy's arrays, which transformers before 4.47 saves but cannot load with a current torch."""
        numpy = sys.modules["numpy"]
        array = numpy.zeros(1, dtype="uint32")
        with torch.serialization.safe_globals([array.__reduce__()[0], numpy.ndarray, numpy.dtype, type(array.dtype)]):
            original(checkpoint)
        if not self._loop.position.batches:  # The epoch starts from these generators.
            self._loop.start_epoch(self._loop.position)

    def _load_optimizer(self, original: Method, checkpoint: str | None) -> None:
        """Load to `cpu` where older versions of transformers ask for `cpu:0`, which torch rejects."""
        self._read_hyperparameters()
        if self._is_snapshot_pending:
            return
        has_no_optimizer = (
            self._saved is not None and not self._is_sharded and not Path(checkpoint or "", OPTIMIZER_NAME).exists()
        )
        if checkpoint and (has_optimizers(self._start) or has_no_optimizer) and not self._trainer.is_deepspeed_enabled:
            self._trainer.lr_scheduler.load_state_dict(torch.load(Path(checkpoint, SCHEDULER_NAME), weights_only=True))
            rates: list[Any] = getattr(self._trainer.lr_scheduler, "get_last_lr", list)() if has_no_optimizer else []
            for group, rate in zip(self._trainer.optimizer.param_groups, rates, strict=False):
                group["lr"] = deepcopy(rate)
            return

        def restore_location(restore: Handler, storage: Any, location: str) -> Any:
            return restore(storage, "cpu" if location.startswith("cpu:") else location)

        with _RESTORE_LOCATION.apply(restore_location):
            original(checkpoint)

    def _check_scheduler(self) -> None:
        """Report a scheduler that the trainer can save but not load."""
        file = io.BytesIO()
        try:
            torch.save(self._trainer.lr_scheduler.state_dict(), file)
            torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        except Exception as error:
            self._session.status.add_problem(
                f"the state of the learning rate scheduler (loading it raises {type(error).__name__})",
                "Return only tensors, numbers, strings, lists and dicts from its state_dict()",
                Deviation.REPORTING,  # Snapshots do not need that file, and loading it fails instead of losing state.
            )

    def _check_world_size(self, path: Path) -> None:
        world_size = self._trainer.args.world_size
        saved = get_saved_world_size(self._start) or len(list(path.glob("rng_state*.pth"))) or world_size
        if saved != world_size and not self._is_restored_result:
            reason = f"{path} was written by {saved} ranks and there are now {world_size}"
            self._report_not_restored("the data position", reason, Check.DATA_POSITION, kind=Deviation.CHOSEN)

    @property
    def _is_snapshot_pending(self) -> bool:
        """Whether the state comes from a snapshot that has not been loaded yet."""
        return isinstance(self._start, FromSnapshot) and self._saved is not None

    @property
    def _is_restored_result(self) -> bool:
        """Whether the call had finished before this process was started."""
        return isinstance(self._start, Finished)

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
        self._is_in_step = self._is_past_set_up = True
        self._learning_rate = None
        self._session.status.enter_phase(Phase.BACKWARD)
        return original(*args, **kwargs)

    def _add_loss(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        loss = original(*args, **kwargs)  # It is already divided by the number of accumulated batches.
        if isinstance(loss, Tensor) and type(loss) is Tensor:
            self._step_loss = loss.detach().mean() + (self._step_loss if self._step_loss is not None else 0)
        return loss

    def _record_grad_norm(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._loop.grad_norm = original(*args, **kwargs)
        return self._loop.grad_norm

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
        self._is_in_step = False
        if control.should_training_stop or control.should_evaluate or control.should_save:
            self._session.replicas.average()
        may_save = self._check_update(self._step_loss)
        self._record_progress()
        if not may_save:
            return trainer.control
        # This precedes the trainer's evaluation, which may outlast the grace period.
        self._session.sync(
            script_saves=control.should_save and self._can_use_script_checkpoints, is_last=control.should_training_stop
        )
        return trainer.control

    def _check_update(self, loss: Tensor | None) -> bool:
        """Return whether the state after an update may be saved, which is in doubt for a moment after a resize."""
        return True

    def _evaluate_average(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Average the replicas also for an evaluation that a callback starts. Collective, as the evaluation is."""
        if self._is_past_set_up:  # A resume repeats the evaluations at the start, which must not change the replicas.
            self._session.replicas.average()
        return original(*args, **kwargs)

    def _inspect_first_step(self) -> None:
        """Read DDP's buckets, and report any obstacle to a recovery. Collective."""
        trainer = self._trainer
        ddp = find_ddp(trainer.model_wrapped)
        if self._layout is None and ddp is not None:
            self._layout = next(iter(read_needed_layouts([ddp], self._session.group.world_size)), None)
        if not self._has_begun:
            self._session.disable_snapshots("the training loop does not send on_train_begin")
        if not trainer.is_deepspeed_enabled:
            self._check_scheduler()

    def _on_epoch_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._loop.is_epoch_ending = True
        self._is_in_step = False
        self._session.end_epoch()
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)
        return original(*args, **kwargs)

    def _record_progress(self) -> None:
        batching = self._loop.batching
        progress = self._session.status.progress
        if self._step_loss is not None:
            progress.add_loss(self._step_loss, 1, self._session.step)
            progress.add_samples(batching.samples_per_batch * batching.batches_per_step)
            self._step_loss = None
        self._update_status()

    def _update_status(self) -> None:
        state = self._trainer.state
        self._session.status.set_position(total_steps=state.max_steps, epoch=max(0, math.ceil(state.epoch or 0) - 1))

    def _on_log(self, original: Method, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> Any:
        self._record_metrics(logs)
        self._session.status.log_metrics(state.global_step, _select_metrics(logs))
        return original(args, state, control, logs, **kwargs)

    def _record_metrics(self, logs: Mapping[str, Any]) -> None:
        metrics = _select_metrics(logs).items()
        self._session.status.update_metrics({name: value for name, value in metrics if name != "loss"})

    def _finish_before(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return original(*args, **kwargs)

    def _on_train_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        if not self._session.is_protecting:
            return original(*args, **kwargs)
        self._share_rotation()  # With a limit of 1, the trainer has just deleted all but the best checkpoint.
        if self._trainer.args.load_best_model_at_end:  # It was checked after the report of the last step.
            self._session.checks.publish(self._session.group)
        return original(*args, **kwargs)

    def _finish(self) -> None:
        """Save the result before the best model replaces it, so that a later start does not train again."""
        if not self._has_finished:
            if not self._is_restored_result:
                self._copy_final_best_model()
                self._session.save(SaveReason.RESULT)
            self._update_status()
            self._session.finish_steps()
            self._has_finished = True
            self._find_best_model()

    def _copy_final_best_model(self) -> None:
        """Copy a best checkpoint on the volume, because the next call may overwrite or delete it."""
        best = self._trainer.state.best_model_checkpoint
        is_needed = self._trainer.args.load_best_model_at_end and self._session.group.is_rank_zero
        if is_needed and best and self._session.directory.contains(Path(best)):
            self._session.status.enter_phase(Phase.SAVING)
            self._open_best_copies().add(Path(best))

    def _open_best_copies(self) -> BestModelCopies:
        """Return the copies of this call. Rank zero only."""
        return BestModelCopies(self._session.directory.path, self._session.directory.find_call_name())

    def _find_best_model(self) -> None:
        """Look up the copy of the best checkpoint, and use it if the original is gone. Collective."""
        if not self._trainer.args.load_best_model_at_end or not self._session.is_protecting:
            return
        state = self._trainer.state
        group = self._session.group
        step = getattr(state, "best_global_step", None)
        copy = self._open_best_copies().find(step) if step and group.is_rank_zero else None
        name = group.broadcast_bytes(str(copy or "").encode()).decode()
        self._best_copy = self._session.directory.share(Path(name)) if name else None
        is_received = self._best_copy is not None and self._best_copy != Path(name)
        # In a pod other than the pod of rank zero, the directory may hold nothing but the state of the generators.
        required = "" if self._is_sharded else "trainer_state.json"
        if is_received or (step and not Path(state.best_model_checkpoint or "/-", required).exists()):
            if name:
                state.best_model_checkpoint = str(self._best_copy)
            elif self._start.step:
                kind = Deviation.REPORTING
                if self._trainer.args.load_best_model_at_end:
                    kind = Deviation.INCOMPLETE
                self._report_not_restored("the best model", f"the checkpoint of step {step} is lost", kind=kind)

    def _load_best_model(self, original: Method) -> None:
        """Load the copy for a call that finished earlier, because the original may now belong to a later call."""
        self._finish()
        with ExitStack() as patches:
            # The state keeps the original, which the trainer would otherwise delete under `save_total_limit=1`.
            if self._is_restored_result and self._best_copy is not None:
                state = self._trainer.state
                patches.enter_context(override_value(state, "best_model_checkpoint", str(self._best_copy)))
            if self._is_sharded:
                original()
            else:
                self._load_and_check_best_model(original)

    def _load_and_check_best_model(self, load: Method) -> None:
        model = self._trainer.model
        path = Path(self._trainer.state.best_model_checkpoint)
        with weights.convert_loaded_weights(model, path) as names:
            load()
        missing = names.find_missing(model, path)
        differences = compare_best_model(model, path)
        if differences is None:
            self._session.checks.add_unchecked("the best model")
            differences = missing
        if differences:
            reason = f"after loading {path}, {summarize_names(differences)} differ from the weights of that step"
            self._report_not_restored("the best model", reason)

    # Checkpoints

    @property
    def _can_use_script_checkpoints(self) -> bool:
        """Whether the script's checkpoints are complete, and rank zero can read all of their large files."""
        args = self._trainer.args
        if self._has_code_around_save() and not self._is_sharded:  # It may put averaged weights in place meanwhile.
            return False
        if args.save_only_model:
            return False
        return not self._is_sharded or self._session.directory.contains(Path(args.output_dir))

    def _locate_script_checkpoint(self) -> Path:
        return Path(self._trainer._get_output_dir(trial=None), f"checkpoint-{self._trainer.state.global_step}")

    def _save_for_script(self, original: Method, *args: Any, **kwargs: Any) -> None:
        trainer = self._trainer
        source = self._locate_script_checkpoint()
        if self._is_in_loop and self._session.is_protecting:
            self._save_and_commit(source, partial(original, *args, **kwargs))
            return
        # The script's SIGTERM handler must not replace the verified checkpoint of this step.
        if trainer.is_world_process_zero():
            _break_hard_links(source)
        original(*args, **kwargs)

    def _save_and_commit(
        self, source: Path, write_source: Callable[[], object], kept: SavedFiles | None = None
    ) -> None:
        """Run a save of the script, and commit its files. With `kept`, an earlier process wrote them. Collective."""
        trainer = self._trainer
        session = self._session

        def is_best() -> bool:
            best = trainer.state.best_model_checkpoint if trainer.args.load_best_model_at_end else None
            return session.group.is_rank_zero and Path(best or "") == source

        def save() -> None:
            with session.measure_script_save("" if trainer.args.load_best_model_at_end else 'save_strategy="no"'):
                write_source()
            if is_best() and not self._is_sharded and kept is None:
                record_best_model(trainer.model, source)

        if session.group.is_rank_zero and kept is None:
            _break_hard_links(source)
        # Training cannot resume in the middle of a step, where a callback may save.
        if self._can_use_script_checkpoints and not self._is_in_step:
            with (
                override_value(self, "_is_script_saving", True),
                override_value(self, "_saved_files", None),
                session.save_with_script(source) as draft,
            ):
                began = time.monotonic()
                save()
                session.group.barrier()  # Rank zero records the files of the other ranks too.
                self._saved_files = kept or record_files(source, self._list_own_files(source), time.monotonic() - began)
                if draft is not None and kept is not None:
                    session.count_earlier_write(draft, kept.seconds)
                if draft is not None:
                    self._add_to_script_files(draft, source)
            self._share_rotation()
        else:
            save()
            session.request_save(is_snapshot_enough=not self._has_code_around_save())
        self._keep_best_checkpoint(source, is_best=is_best())

    def _list_own_files(self, source: Path) -> Iterator[Path]:
        """Yield the paths in the script's checkpoint that this rank checks in a recovery."""
        if self._session.group.is_rank_zero or self._trainer.args.should_save:
            yield from source.rglob("*")
        elif not self._session.directory.gathers(source):
            yield source / f"rng_state_{self._session.group.rank}.pth"

    def _add_to_script_files(self, draft: Draft, source: Path) -> None:
        """Write the state that the script's checkpoint lacks for an exact resume. Collective."""
        rng_file = source / f"rng_state_{self._session.group.rank}.pth"
        with draft.catch_write_errors():
            self._write_omitted_weights(draft.path)
            if rng_file.exists():  # Rank zero may be in a pod that does not have it.
                shutil.copyfile(rng_file, draft.path / rng_file.name)
        self._write_state(draft)

    def _share_rotation(self) -> None:
        """Delete the shards that other pods have of the checkpoints that rank zero has deleted. Collective."""
        if self._trainer.args.save_total_limit:
            self._session.directory.share_deletions(
                Path(self._trainer._get_output_dir(trial=None)), "checkpoint-[0-9]*"
            )

    def _keep_best_checkpoint(self, source: Path, *, is_best: bool) -> None:
        """Make sure that rank zero has all of the best checkpoint in the job's directory. Collective."""
        is_in_job_dir = self._session.directory.contains(source)
        if self._is_sharded and self._trainer.args.load_best_model_at_end:
            # With FSDP's sharded format, the trainer names the best checkpoint only at the next save.
            state = self._trainer.state
            is_needed = is_best or getattr(state, "best_global_step", None) == state.global_step
            self._session.directory.collect(source if is_needed and is_in_job_dir else None)
        if is_best and not is_in_job_dir:
            self._open_best_copies().add(source)

    def _run_extra_save(self) -> None:
        """Make a save that would not happen under torchrun. A subclass may draw random numbers in it."""
        trainer = self._trainer
        with preserve_rng():
            type(trainer)._save_checkpoint(trainer, trainer.model_wrapped, None)

    def _write_trainer_files(self, draft: Draft) -> None:
        trainer = self._trainer
        with ExitStack() as patches:
            patches.enter_context(
                SAVE_METHODS.apply(lambda *_, **__: str(draft.path), owner=trainer, name="_get_output_dir")
            )
            for name, value in _OWN_SAVE_ARGUMENTS.items():
                patches.enter_context(override_value(trainer.args, name, value))
            if draft.has_own_optimizers and not _has_state_dict(trainer.optimizer):
                patches.enter_context(
                    SAVE_METHODS.apply(self._save_scheduler, owner=trainer, name="_save_optimizer_and_scheduler")
                )
            patches.enter_context(defer_large_files(trainer, draft))
            self._run_extra_save()
        self._write_omitted_weights(draft.path)

    def _save_scheduler(self, _: Method, directory: str) -> None:
        if self._trainer.args.should_save:
            torch.save(self._trainer.lr_scheduler.state_dict(), Path(directory, SCHEDULER_NAME))

    def _write_omitted_weights(self, draft: Path) -> None:
        trainer = self._trainer
        if trainer.args.process_index == 0 and not self._is_sharded:
            weights.save_omitted_weights(trainer.model, trainer.optimizer, draft)

    def _move_trainer_files(self, draft: Path) -> None:
        """Move the files out of the `checkpoint-N` directory that the trainer has created in the draft."""
        folder = draft / f"checkpoint-{self._trainer.state.global_step}"
        for path in list(folder.iterdir()):
            path.rename(draft / path.name)
        folder.rmdir()

    def _write_state(self, draft: Draft) -> None:
        """Add the state of the loop to a checkpoint. Collective."""
        session = self._session
        locals_ = session.group.gather_bytes(self._loop.capture_local(self._saved_files))
        if self._loop.grad_norm is not None:  # On all ranks, because reading a sharded norm may communicate.
            self._loop.grad_norm = float(self._loop.grad_norm)
        if session.group.is_rank_zero and self._trainer.state.global_step:
            with draft.catch_write_errors():
                write_saved_loop(draft.path, self._loop.describe(self._step_part), locals_, self._layout)
                if self._trainer.is_fsdp_enabled or self._trainer.is_deepspeed_enabled:
                    self._export.write_plan(draft.path)


def _has_state_dict(optimizer: Any) -> bool:
    """Return whether the optimizer can be saved as it is. One that shards its state may need a collective first."""
    with suppress(RuntimeError):
        return optimizer.state_dict() is not None
    return False


def _read_step(checkpoint: Path) -> int:
    with suppress(OSError, ValueError, KeyError):  # The trainer reports the problem of the checkpoint.
        return int(json.loads((checkpoint / "trainer_state.json").read_bytes())["global_step"])
    return 0


def _break_hard_links(directory: Path) -> None:
    """Give the files of a checkpoint their own copies, because the trainer is about to overwrite them in place."""
    for path in list(directory.rglob("*")):
        with suppress(OSError):  # The verified checkpoint that shares the file then fails its next verification.
            if path.is_file() and path.stat().st_nlink > 1:
                copy = path.with_name(f".{path.name}.disttrain")
                copy_with_times(path, copy, follow_symlinks=True)
                copy.replace(path)
