"""`ExactTrainerCall`: in-process recovery and bit-identical resumes for the versions whose training loop is known.

Training resumes just after an optimizer step, from memory or from a checkpoint. What follows that step in the trainer's
loop (callbacks, logging, evaluation, saving and the end of the epoch) may not have happened yet, and it may draw random
numbers or change the state. A `Stage` says how far it had come, and the rest is run before the next step.

A survivor enters `_inner_training_loop` again with the model, the optimizer and the callbacks that it has. A
replacement enters `train` as usual, and loads a survivor's state when its first epoch begins.
"""

from __future__ import annotations

import copy
import struct
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor
from transformers import TrainerCallback
from typing_extensions import override

from disttrain_contract.compat import IntEnum
from disttrain_contract.stall import Phase
from disttrain_runtime.integrations.transformers import data
from disttrain_runtime.integrations.transformers.call import Method, TrainerCall
from disttrain_runtime.integrations.transformers.data import Batching, DataPosition
from disttrain_runtime.integrations.transformers.roots import find_state_roots, is_custom
from disttrain_runtime.recovery.data.recorder import DataRecorder, find_length
from disttrain_runtime.recovery.rank_state import (
    capture_rng,
    export_weights,
    from_bytes,
    join_parts,
    load_weights,
    restore_rng,
    split_parts,
    to_bytes,
)
from disttrain_runtime.recovery.script_group import CollectiveLog
from disttrain_runtime.recovery.session import (
    Start,
    TrainingSession,
    convert_to_recovery_error,
    read_state_file,
    write_state_file,
)
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat.ddp import (
    BucketLayout,
    attach_ddp,
    find_attach_obstacle,
    find_ddp,
    impose_bucket_layout,
    read_bucket_layout,
    release_ddp,
)

_STATE_FIELDS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "log_history", "best_metric", "best_global_step",
    "best_model_checkpoint",
)  # fmt: skip
"""The fields of `TrainerState` that training changes."""
_LOSS_ATTRIBUTES = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
_MEMORY_ONLY = ("state", "scheduler", "learning_rates")
"""The parts of a snapshot that a checkpoint has in the trainer's own files."""
_SUMS = struct.Struct("=dd")
"""The loss and the floating-point operations that a rank has accumulated since it last logged them."""


class Stage(IntEnum):
    """The last thing that is complete after an optimizer step."""

    UPDATE = 0
    CALLBACKS = 1
    """The `on_step_end` event."""
    STEP = 2
    """Logging, evaluating and saving."""
    EPOCH = 3
    """The `on_epoch_end` event, and the logging, evaluating and saving after it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Resume:
    """What remains to be restored when the first epoch begins."""

    snapshot: Mapping[str, Any]
    local: bytes
    layout: BucketLayout | None


class _Batches:
    """Presents a prepared iterator to the trainer as its data loader."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator


class ExactTrainerCall(TrainerCall):
    """A call that survives the failure of a peer, if its session does, and that resumes exactly."""

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        super().__init__(trainer, session, train, arguments)
        session.write_without_group = self._write_without_group
        self._resume: _Resume | None = None
        self._is_survivor = self._is_repeating = self._has_layout = self._is_epoch_ending = False
        self._is_exhausted = self._is_resized = False
        self._train_begin_log = CollectiveLog()
        self._requires_grad: list[bool] = []
        self._position = DataPosition()
        self._batching = Batching(samples_per_batch=1, batches_per_step=1, batches_per_epoch=1)
        self._recorder = DataRecorder(session.checks)
        self._loader: Any = None
        self._has_new_batching = False
        self._entry_rng = b""
        self._local = b""
        self._grad_norm: Tensor | float | None = None
        self._learning_rate: float | None = None

    @override
    def _list_hooks(self) -> list[tuple[Any, str, Method]]:
        trainer, handler = self._trainer, self._trainer.callback_handler
        return [
            *super()._list_hooks(),
            (trainer, "get_train_dataloader", self._create_loader),
            (trainer, "set_initial_training_values", self._plan_training),
            (trainer, "_init_training_state", self._init_state),
            (trainer, "_prepare_for_training", self._wrap_model),
            (handler, "on_train_begin", self._on_train_begin),
            (trainer, "_evaluate", self._evaluate),
            (trainer, "_run_epoch", self._run_epoch),
            (trainer, "get_batch_samples", self._load_batches),
            (trainer, "_get_grad_norm", self._record_grad_norm),
            (handler, "on_pre_optimizer_step", self._before_update),
            (handler, "on_epoch_end", self._on_epoch_end),
            (trainer, "_finalize_training", self._finalize_training),
        ]

    # The interface of a `SessionClient`

    @override
    def train(self, start: Start) -> Any:
        self._resume, self._step_loss = self._read_resume(start), None
        if start.snapshot is None:
            return super().train(start)
        trainer = self._trainer
        # It would forget the prepared model, and its garbage collection takes longer than the rest of a recovery.
        with patch_attribute(trainer.accelerator, "free_memory", lambda: trainer.accelerator._dataloaders.clear()):
            if not self._is_survivor:
                return super().train(start)
            self._start = start
            return trainer._inner_training_loop(
                batch_size=trainer._train_batch_size,
                args=trainer.args,
                ignore_keys_for_eval=self._arguments.get("ignore_keys_for_eval"),
            )

    def _read_resume(self, start: Start) -> _Resume | None:
        if start.snapshot is not None:
            return _Resume(snapshot=start.snapshot, local=start.local, layout=start.layout)
        checkpoint = start.checkpoint
        if checkpoint is None or checkpoint.path is None or not checkpoint.is_verified:
            return None
        if (saved := read_state_file(checkpoint.path)) is None:
            return None
        local = to_bytes(saved["locals"][self._session.group.rank % len(saved["locals"])])
        return _Resume(snapshot=saved["snapshot"], local=local, layout=saved["layout"])

    @override
    def _check_world_size(self, path: Path) -> None:
        if self._resume is None:  # Otherwise the position is converted.
            super()._check_world_size(path)

    @override
    def state_dict(self) -> Mapping[str, Any]:
        trainer, scaler = self._trainer, self._trainer.accelerator.scaler
        return {
            "weights": export_weights(trainer.model),
            "optimizer": trainer.optimizer.state_dict(),
            "scaler": scaler.state_dict() if scaler is not None else None,
        }

    @override
    def release_group(self) -> None:
        trainer, self._is_survivor = self._trainer, True
        if (ddp := find_ddp(trainer.model_wrapped)) is not None:
            release_ddp(ddp)
        trainer.model.zero_grad()
        if (scaler := trainer.accelerator.scaler) is not None and scaler.is_enabled():
            scaler._per_optimizer_states.clear()  # It would remember that the dropped gradients were unscaled.

    # Entering the loop

    def _create_loader(self, original: Method) -> Any:
        """Create the loader from the same random state in each group, because it takes its seed from that."""
        if self._resume is not None and self._is_survivor:
            restore_rng(self._entry_rng)
        self._entry_rng = self._entry_rng or capture_rng()
        return original()

    def _plan_training(self, original: Method, args: Any, loader: Any) -> Any:
        """Convert the position and the end of training if the size of a step has changed."""
        epochs, steps_per_epoch, examples, samples, samples_per_step, batches_per_epoch, max_steps = original(
            args, loader
        )
        self._batching = Batching(
            samples_per_batch=samples_per_step // args.gradient_accumulation_steps,
            batches_per_step=args.gradient_accumulation_steps,
            batches_per_epoch=batches_per_epoch,
        )
        if self._resume is not None:
            snapshot = self._resume.snapshot
            self._position, old = DataPosition(**snapshot["position"]), Batching(**snapshot["batching"])
            has_changed = replace(old, batches_per_epoch=batches_per_epoch) != self._batching
            self._is_resized = snapshot["is_resized"] or has_changed
            self._has_new_batching = has_changed
            if has_changed:
                self._position = data.convert_position(self._position, old, self._batching)
                self._session.add_note(
                    f"a step had {old.samples_per_batch * old.batches_per_step} samples and has {samples_per_step} "
                    f"after step {self._start.step}; training continues at the same place in the data"
                )
            if self._is_resized:
                max_steps, planned_epochs = data.plan_remaining_training(
                    self._position, self._batching, self._start.step, args.max_steps, args.num_train_epochs
                )
                epochs = epochs if epochs == sys.maxsize else planned_epochs
            epochs = max(epochs, self._position.epoch + 1)
        return epochs, steps_per_epoch, examples, samples, samples_per_step, batches_per_epoch, max_steps

    def _init_state(self, original: Method, *args: Any) -> Any:
        position = original(*args)
        if self._resume is not None:
            vars(self._trainer.state).update(copy.deepcopy(self._resume.snapshot.get("state", {})))
            position = self._position.epoch, self._position.batches
        for logs in self._trainer.state.log_history:
            self._record_metrics({name: value for name, value in logs.items() if name != "step"})
        return position

    def _wrap_model(self, original: Method, max_steps: int, loader: Any, checkpoint: str | None) -> Any:
        trainer = self._trainer
        layout = self._resume.layout if self._resume is not None else None
        self._session.layout = layout
        self._has_layout = layout is not None
        with impose_bucket_layout(layout, skip_broadcast=self._start.snapshot is not None):
            if self._is_survivor:
                self._attach_wrapper()
                trainer.callback_handler.train_dataloader = loader
                return trainer.model_wrapped, loader
            result = original(max_steps, loader, checkpoint)
        self._requires_grad = [parameter.requires_grad for parameter in self.parameters()]
        is_wrapped = any(find_ddp(module) is not None for module in trainer.model_wrapped.modules())
        if trainer.args.world_size > 1 and not self._is_sharded and not is_wrapped:
            self._session.refuse_independent_ranks(
                "the Trainer has not wrapped the model in DistributedDataParallel, so each rank would train alone. "
                "That happens if evaluate() or predict() precedes train(). Set eval_on_start=True instead"
            )
        return result

    def _attach_wrapper(self) -> None:
        """Attach the survivor's wrapper to the new group, for the same parameters as that of a replacement."""
        if (ddp := find_ddp(self._trainer.model_wrapped)) is not None:
            flags = [parameter.requires_grad for parameter in self.parameters()]
            self._set_requires_grad(self._requires_grad)
            attach_ddp(ddp)
            self._set_requires_grad(flags)

    def _set_requires_grad(self, flags: list[bool]) -> None:
        for parameter, flag in zip(self.parameters(), flags, strict=True):
            parameter.requires_grad_(flag)

    def _on_train_begin(self, original: Method, args: Any, state: Any, control: Any) -> Any:
        """Send the event once per process. Survivors only repeat its collectives, as partners of a replacement."""
        log = self._train_begin_log
        if self._is_survivor:
            log.replay()
            return control
        if self._session.is_recoverable:
            log.start()
        try:
            control = original(args, state, control)
        finally:
            log.stop()
        ddp = find_ddp(self._trainer.model_wrapped)
        if obstacle := log.obstacle or (find_attach_obstacle(ddp) if ddp is not None else None):
            self._session.limit(obstacle)
        self._session.track_state(find_state_roots(self._trainer, is_sharded=self._is_sharded))
        return control

    def _evaluate(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        return original(*args, **kwargs) if self._resume is None else None  # `eval_on_start` has already happened.

    def _run_epoch(self, original: Method, **loop: Any) -> None:
        trainer, self._is_exhausted, self._is_epoch_ending = self._trainer, False, False
        self._loader = loop["train_dataloader"]
        if self._resume is not None:
            self._resume_epoch(original, loop)
        elif 0 < trainer.state.max_steps <= trainer.state.global_step == self._start.step:
            trainer.control.should_training_stop = True  # The script resumes a run that has finished.
        else:
            is_resumed = loop["epoch"] == loop["epochs_trained"]
            batches = loop["steps_trained_in_current_epoch"] if is_resumed else 0
            self._position = DataPosition(epoch=loop["epoch"], batches=batches)
            self._recorder.start_epoch(self._loader, batches)
            original(**loop)
        self._is_epoch_ending = True

    @override
    def _load_rng_state(self, original: Method, checkpoint: str | None) -> None:
        """Let the trainer load the generators only from a checkpoint that the script has named."""
        if not self._is_repeating:
            original(checkpoint)
            if not self._position.batches:
                self._recorder.start_epoch(self._loader)

    def _resume_epoch(self, run_epoch: Method, loop: dict[str, Any]) -> None:
        """Restore the state, complete the last step and run the rest of its epoch."""
        trainer = self._trainer
        stage = self._restore()
        batches = self._resume_data()
        if stage < Stage.CALLBACKS:
            handler = trainer.callback_handler
            trainer.control = type(handler).on_step_end(handler, trainer.args, trainer.state, trainer.control)
        if stage < Stage.STEP:
            trainer._maybe_log_save_evaluate(
                trainer._tr_loss,
                self._grad_norm,
                *(loop[name] for name in ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")),
                learning_rate=self._learning_rate,
            )
        position = self._position
        is_over = position.batches >= self._batching.batches_per_epoch
        if is_over or trainer.control.should_epoch_stop or trainer.control.should_training_stop:
            self._is_exhausted = True
            batches = iter(())
        if stage is Stage.EPOCH:
            return
        with ExitStack() as patches:
            patches.enter_context(patch_attribute(self, "_is_repeating", True))
            patches.enter_context(patch_attribute(trainer, "get_resumed_dataloader", lambda loader, _: loader))
            patches.enter_context(patch_attribute(trainer.args, "ignore_data_skip", False))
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
        if trainer.args.ignore_data_skip and data.is_stream(self._loader):
            self._position = replace(self._position, batches=0)
            self._session.checks.add_not_restored("the data position (ignore_data_skip starts the stream again)")
        if self._has_new_batching or self._recorder.batches != self._position.batches:
            self._recorder.move_to(self._position.batches)
        epoch = self._position.epoch
        return data.resume_epoch(self._session, self._recorder, self._loader, epoch, trainer.get_resumed_dataloader)

    def _restore(self) -> Stage:
        """Restore everything that the trainer has not loaded, and return how far the last step had come."""
        trainer, resume, start = self._trainer, self._resume, self._start
        assert resume is not None
        snapshot, self._resume = resume.snapshot, None
        with (
            convert_to_recovery_error("the state of the survivors cannot be loaded") if start.snapshot else ExitStack()
        ):
            if start.state is not None:
                self._load_state(start.state)
            if start.snapshot is not None:
                self._restore_from_memory(snapshot)
        rng, record, sums = split_parts(resume.local)
        self._recorder.load(record)
        restore_rng(rng)
        loss, trainer.current_flos = _SUMS.unpack(sums)
        trainer._tr_loss.fill_(loss)
        vars(trainer).update(snapshot["losses"])
        vars(trainer.control).update(snapshot["control"])
        self._grad_norm, self._learning_rate = snapshot["grad_norm"], snapshot["learning_rate"]
        self._session.confirm_restore()
        self._session.heartbeat.enter(Phase.BETWEEN_STEPS)
        return self._reconsider_end(Stage(snapshot["stage"]), snapshot["max_steps"])

    def _restore_from_memory(self, snapshot: Mapping[str, Any]) -> None:
        """Restore the small things that a checkpoint has in the trainer's own files."""
        trainer = self._trainer
        trainer.lr_scheduler.load_state_dict(copy.deepcopy(snapshot["scheduler"]))
        for group, rate in zip(trainer.optimizer.param_groups, snapshot["learning_rates"], strict=True):
            group["lr"] = copy.deepcopy(rate)

    def _reconsider_end(self, stage: Stage, earlier_max_steps: int) -> Stage:
        """Continue a run that had finished if it now has more steps, and end one that now has fewer."""
        state, control = self._trainer.state, self._trainer.control
        if state.global_step >= state.max_steps or self._is_restored_result:
            control.should_training_stop = True
        elif state.global_step >= earlier_max_steps:
            control.should_training_stop = False
            if self._position.batches < self._batching.batches_per_epoch:
                return min(stage, Stage.STEP)
        return stage

    def _load_state(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        load_weights(trainer.model, state["weights"])
        trainer.optimizer.load_state_dict(state["optimizer"])
        if state["scaler"] is not None:
            trainer.accelerator.scaler.load_state_dict(state["scaler"])
        state.clear()  # It is as large as the model and the optimizer.

    # Steps

    def _load_batches(self, original: Method, iterator: Iterator[Any], count: int, *args: Any, **kwargs: Any) -> Any:
        if self._is_exhausted:  # The trainer asks a stream that has ended once for every remaining step.
            return original(iterator, count, *args, **kwargs)
        self._session.begin_step()
        with self._recorder.record_load(iterator) as batches:
            result = original(batches, count, *args, **kwargs)
        self._position = replace(self._position, batches=self._recorder.batches)
        self._is_exhausted = not result[0]
        if len(result[0]) < count:
            self._recorder.end_data(self._position.epoch, find_length(self._loader))
        return result

    @override
    def _on_step_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.heartbeat.enter(Phase.BACKWARD)
        return original(*args, **kwargs)

    def _record_grad_norm(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._grad_norm = original(*args, **kwargs)
        return self._grad_norm

    def _before_update(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        control, session = original(*args, **kwargs), self._session
        if not self._has_layout and (ddp := find_ddp(self._trainer.model_wrapped)) is not None:
            # With two ranks, a sum does not depend on the order.
            session.layout = read_bucket_layout(ddp) if session.group.world_size > 2 else None
        self._has_layout, self._learning_rate = True, self._trainer._get_learning_rate()
        self._local = self._capture_local() if session.keeps_snapshots else b""
        session.before_update(self._local)
        return control

    def _capture_local(self) -> bytes:
        trainer = self._trainer
        sums = _SUMS.pack(float(trainer._tr_loss), trainer.current_flos)
        return join_parts(capture_rng(), self._recorder.capture(), sums)

    @override
    def _on_step_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        trainer, session = self._trainer, self._session
        session.end_step(trainer.state.global_step, self._take_snapshot(Stage.UPDATE))
        trainer.control = original(*args, **kwargs)
        # A callback is not called twice for a step, unless that is the only way to draw its random numbers again.
        if session.keeps_snapshots and self._has_step_callback() and self._is_local_state_current():
            session.set_snapshot(self._take_snapshot(Stage.CALLBACKS))
        self._run_sync_point()
        return trainer.control

    def _is_local_state_current(self) -> bool:
        return capture_rng() == split_parts(self._local)[0] and not self._recorder.has_changed()

    def _has_step_callback(self) -> bool:
        return any(
            is_custom(callback) and getattr(type(callback), "on_step_end", None) is not TrainerCallback.on_step_end
            for callback in self._trainer.callback_handler.callbacks
        )

    def _on_epoch_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._is_epoch_ending = True
        self._session.heartbeat.enter(Phase.BETWEEN_STEPS)
        return original(*args, **kwargs)

    def _finalize_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Keep a call that finished earlier from deleting the checkpoints in `output_dir`, which a later call wrote."""
        state = self._trainer.state
        planned_steps = None if self._trainer.control.should_training_stop else state.max_steps
        self._recorder.check_step_count(state.global_step, planned_steps)
        limit = None if self._is_restored_result else self._trainer.args.save_total_limit
        with patch_attribute(self._trainer.args, "save_total_limit", limit):
            return self._finish_before(original, *args, **kwargs)

    def _take_snapshot(self, stage: Stage) -> dict[str, Any]:
        """Return the small state for a recovery from memory. It costs tens of microseconds."""
        if not self._session.keeps_snapshots:
            return {}
        trainer = self._trainer
        return self._describe_loop(stage) | {
            "state": {name: copy.copy(getattr(trainer.state, name)) for name in _STATE_FIELDS},
            "scheduler": copy.deepcopy(trainer.lr_scheduler.state_dict()),
            "learning_rates": [copy.deepcopy(group["lr"]) for group in trainer.optimizer.param_groups],
        }

    def _describe_loop(self, stage: Stage) -> dict[str, Any]:
        """Return what the trainer's own checkpoint lacks."""
        trainer = self._trainer
        control = dict(vars(trainer.control))
        if stage >= Stage.STEP:
            control.update(should_log=False, should_evaluate=False, should_save=False)
        return {
            "stage": int(stage),
            "position": asdict(self._position),
            "batching": asdict(self._batching),
            "is_resized": self._is_resized,
            "max_steps": trainer.state.max_steps,
            "control": control,
            "losses": {name: getattr(trainer, name) for name in _LOSS_ATTRIBUTES},
            "grad_norm": self._grad_norm,
            "learning_rate": self._learning_rate,
        }

    @override
    def _write_state(self, draft: Path | None, *, after_script_save: bool) -> None:
        session = self._session
        locals_ = session.group.all_gather_bytes(self._capture_local())
        stage = Stage.EPOCH if self._is_epoch_ending else Stage.STEP if after_script_save else Stage.CALLBACKS
        if self._grad_norm is not None:  # On all ranks, because reading the norm of sharded gradients may communicate.
            self._grad_norm = float(self._grad_norm)
        if draft is not None and session.group.is_rank_zero and self._trainer.state.global_step:
            with session.catch_write_errors():
                self._write_state_file(draft, self._describe_loop(stage), locals_)

    def _write_state_file(self, draft: Path, loop: Mapping[str, Any], locals_: Sequence[bytes]) -> None:
        saved = {
            "snapshot": {**loop, "grad_norm": float(loop["grad_norm"]) if loop["grad_norm"] is not None else None},
            "locals": [from_bytes(local) for local in locals_],
            "layout": self._session.layout,
        }
        write_state_file(draft, saved)

    def _write_without_group(self, draft: Path, snapshot: Mapping[str, Any], locals_: Sequence[bytes]) -> None:
        """Write the checkpoint that rank zero would have written when the snapshot was taken."""
        trainer = self._trainer
        vars(trainer.state).update(snapshot["state"])
        self._restore_from_memory(snapshot)
        with (
            patch_attribute(trainer.args.distributed_state, "process_index", 0),
            patch_attribute(trainer, "store_flos", lambda: None),
        ):
            self._write_trainer_files(draft)
        self._move_trainer_files(draft)
        self._write_state_file(draft, {k: v for k, v in snapshot.items() if k not in _MEMORY_ONLY}, locals_)
