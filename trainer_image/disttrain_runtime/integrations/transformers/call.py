"""`TrainerCall`: progress, verified checkpoints and graceful stops for one call of `Trainer.train`.

It relies on the callback events and on `_save_checkpoint`, which have been stable since transformers 4.4x. The hooks
wrap the trainer's `CallbackHandler` rather than join its list, so that they run before or after all callbacks.

The trainer writes every checkpoint itself. Those that the script asks for go to `output_dir` as always, and are then
linked into the job's volume. Those that `spec.checkpoint` or SIGTERM asks for go only to the volume, so they do not
count against `save_total_limit`.
"""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers.trainer_utils import TrainOutput, get_last_checkpoint

from disttrain_contract.stall import Phase
from disttrain_runtime.integrations.transformers import weights
from disttrain_runtime.integrations.transformers.best_model import (
    BestModelCopies,
    compare_best_model,
    record_best_model,
)
from disttrain_runtime.recovery.rank_state import capture_rng, restore_rng
from disttrain_runtime.recovery.session import Start, TrainingSession
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.patching import patch_attribute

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


def _select_metrics(logs: Mapping[str, Any]) -> dict[str, float]:
    return {
        name: float(value)
        for name, value in logs.items()
        if isinstance(value, int | float) and name not in _UNREPORTED_LOGS and not name.endswith(_TIMING_SUFFIXES)
    }


class _AlreadyFinished(BaseException):
    """Leaves the trainer's loop, which would otherwise train one more step after the last one."""


def is_sharded(trainer: Any) -> bool:
    """Return whether the ranks hold different parts of the model or of the optimizer."""
    parallelism = getattr(trainer.accelerator, "parallelism_config", None)
    return bool(
        trainer.is_deepspeed_enabled
        or trainer.is_fsdp_enabled
        or getattr(parallelism, "total_size", 1) != getattr(parallelism, "dp_replicate_size", 1)
        or any(type(parameter.data).__name__ == "DTensor" for parameter in trainer.model.parameters())
    )


class TrainerCall:
    """One call of `Trainer.train`, as the client of a `TrainingSession`. After a failure all ranks restart."""

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        """Prepare the call `train(trainer, **arguments)`, where `train` is the method without the integration."""
        self._trainer, self._session, self._train, self._arguments = trainer, session, train, dict(arguments)
        self._is_sharded = is_sharded(trainer)
        self._best_copy: Path | None = None
        self._start = Start(step=0)
        self._step_loss: Tensor | None = None
        self._has_finished = False

    def run(self) -> Any:
        """Train, and return the trainer's result. Collective."""
        with ExitStack() as hooks:
            for owner, name, hook in self._list_hooks():
                hooks.enter_context(patch_attribute(owner, name, partial(hook, getattr(owner, name))))
            return self._session.run(self, self._find_named_checkpoint(), _read_step)

    def _list_hooks(self) -> list[tuple[Any, str, Method]]:
        """Return the methods to intercept. Each hook receives the original method first."""
        trainer, handler = self._trainer, self._trainer.callback_handler
        return [
            (handler, "on_step_begin", self._on_step_begin),
            (trainer, "training_step", self._add_loss),
            (handler, "on_step_end", self._on_step_end),
            (handler, "on_log", self._on_log),
            (trainer, "_save_checkpoint", self._save_for_script),
            (trainer, "_load_from_checkpoint", self._load_weights),
            (trainer, "_load_rng_state", self._load_rng_state),
            (trainer, "_load_optimizer_and_scheduler", self._load_optimizer),
            (trainer, "_load_best_model", self._load_best_model),
            (handler, "on_train_end", self._on_train_end),
        ]

    def _find_named_checkpoint(self) -> Path | None:
        named, output_dir = self._arguments.get("resume_from_checkpoint"), self._trainer.args.output_dir
        if named is True:
            named = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None
        return Path(named) if named else None

    # The interface of a `SessionClient`

    def train(self, start: Start) -> Any:
        """Call the trainer with the checkpoint that the session has chosen."""
        self._start, checkpoint = start, start.checkpoint
        path = checkpoint.path if checkpoint is not None else None
        if path is not None:
            self._check_world_size(path)
        try:
            return self._train(self._trainer, **self._arguments | {"resume_from_checkpoint": path and str(path)})
        except _AlreadyFinished:
            return self._return_earlier_result(path)

    def parameters(self) -> list[Tensor]:
        """Return the parameters, unless they are sharded."""
        return [] if self._is_sharded else list(self._trainer.model.parameters())

    def state_dict(self) -> Mapping[str, Any]:
        """Never called, because the session of this class does not recover in process."""
        return {}

    def release_group(self) -> None:
        """Never called, like `state_dict`."""

    def _load_weights(self, original: Method, checkpoint: str, *args: Any, **kwargs: Any) -> None:
        """Load all weights of the checkpoint from which training resumes, and change nothing else."""
        if self._is_sharded or self._has_finished:  # A subclass may also load its best model with this method.
            original(checkpoint, *args, **kwargs)
            return
        model = self._trainer.model
        path = Path(checkpoint)
        rng = capture_rng()
        flags = [(parameter, parameter.requires_grad) for parameter in model.parameters()]
        with weights.convert_loaded_weights(model, path) as names:
            # The trainer cannot load an adapter that `PreTrainedModel.add_adapter` has added.
            if not (vars(model).get("_hf_peft_config_loaded") and (path / weights.OMITTED_WEIGHTS_FILE).exists()):
                original(checkpoint, *args, **kwargs)
        names.accepted |= weights.load_omitted_weights(model, path)
        restore_rng(rng)
        for parameter, flag in flags:
            parameter.requires_grad_(flag)
        is_named = self._start.checkpoint is not None and not self._start.checkpoint.is_verified
        if is_named and (missing := names.find_missing(model, path)):
            self._report_not_restored(f"the weights {summarize_names(missing)}", f"{path} lacks them")

    def _report_not_restored(self, state: str, reason: str) -> None:
        """Say in the status that the result differs from that of an undisturbed run."""
        self._session.add_note(f"{state} could not be restored: {reason}")
        self._session.checks.add_not_restored(f"{state} ({reason})")

    def _load_rng_state(self, original: Method, checkpoint: str | None) -> None:
        """Allow NumPy's arrays, which transformers before 4.47 saves but cannot load with a current torch."""
        numpy = sys.modules["numpy"]
        array = numpy.zeros(1, dtype="uint32")
        with torch.serialization.safe_globals([array.__reduce__()[0], numpy.ndarray, numpy.dtype, type(array.dtype)]):
            original(checkpoint)

    def _load_optimizer(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Load to `cpu` where older versions of transformers ask for `cpu:0`, which torch rejects."""
        restore = torch.serialization.default_restore_location

        def restore_location(storage: Any, location: str) -> Any:
            return restore(storage, "cpu" if location.startswith("cpu:") else location)  # type: ignore[no-untyped-call]

        with patch_attribute(torch.serialization, "default_restore_location", restore_location):
            original(*args, **kwargs)

    def _check_world_size(self, path: Path) -> None:
        checkpoint, world_size = self._start.checkpoint, self._trainer.args.world_size
        assert checkpoint is not None
        saved = checkpoint.world_size or len(list(path.glob("rng_state*.pth"))) or world_size
        if saved != world_size and not checkpoint.is_finished:
            reason = f"{path} was written by {saved} ranks and there are now {world_size}"
            self._report_not_restored("the data position", reason)

    @property
    def _is_restored_result(self) -> bool:
        """Whether the call had finished before this process was started."""
        return self._start.checkpoint is not None and self._start.checkpoint.is_finished

    def _return_earlier_result(self, path: Path | None) -> Any:
        trainer = self._trainer
        trainer._load_rng_state(path and str(path))
        self._finish()
        if trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
            trainer._load_best_model()
        trainer.control = trainer.callback_handler.on_train_end(trainer.args, trainer.state, trainer.control)
        trainer.is_in_train = False
        summary: dict[str, Any] = next(
            (entry for entry in reversed(trainer.state.log_history) if "train_loss" in entry), {}
        )
        metrics = {name: value for name, value in summary.items() if name != "step"}
        return TrainOutput(trainer.state.global_step, metrics.get("train_loss", 0.0), metrics)

    # Steps

    def _on_step_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        state = self._trainer.state
        if self._is_restored_result or 0 < state.max_steps <= state.global_step == self._start.step:
            raise _AlreadyFinished
        self._session.begin_step()
        self._session.heartbeat.enter(Phase.BACKWARD)
        return original(*args, **kwargs)

    def _add_loss(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        loss = original(*args, **kwargs)  # It is already divided by the number of accumulated batches.
        if isinstance(loss, Tensor) and type(loss) is Tensor:
            self._step_loss = loss.detach().mean() + (self._step_loss if self._step_loss is not None else 0)
        return loss

    def _on_step_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.before_update()
        self._session.end_step(self._trainer.state.global_step, {})
        self._trainer.control = original(*args, **kwargs)
        self._run_sync_point()
        return self._trainer.control

    def _run_sync_point(self) -> None:
        """Report, save and stop. This precedes the trainer's evaluation, which may outlast the grace period."""
        trainer, session = self._trainer, self._session
        args, control = trainer.args, trainer.control
        if self._step_loss is not None:
            session.progress.add_loss(self._step_loss, 1)
            session.progress.add_samples(args.train_batch_size * args.gradient_accumulation_steps * args.world_size)
            self._step_loss = None
        self._update_status()
        flags = session.run_sync_point()
        if control.should_training_stop:  # The result is about to be saved, and completing is better than stopping.
            return
        if flags.stop or (flags.save and not (control.should_save and self._can_use_script_checkpoints)):
            self._save()
        if flags.stop:
            session.stop()

    def _update_status(self) -> None:
        state = self._trainer.state
        self._session.total_steps = state.max_steps
        self._session.epoch = max(0, math.ceil(state.epoch or 0) - 1)

    def _on_log(self, original: Method, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> Any:
        self._record_metrics(logs)
        self._session.report_metrics(state.global_step, _select_metrics(logs))
        return original(args, state, control, logs, **kwargs)

    def _record_metrics(self, logs: Mapping[str, Any]) -> None:
        self._session.metrics |= {name: value for name, value in _select_metrics(logs).items() if name != "loss"}

    def _finish_before(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return original(*args, **kwargs)

    def _on_train_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        if self._trainer.args.load_best_model_at_end:  # It was checked after the report of the last step.
            self._session.checks.publish(self._session.group)
        return original(*args, **kwargs)

    def _finish(self) -> None:
        """Save the result before the best model replaces it, so that a later start does not train again."""
        if not self._has_finished:
            if not self._is_restored_result:
                self._copy_final_best_model()
                self._save(is_finished=True)
            self._update_status()
            self._session.finish_steps()
            self._has_finished = True
            self._find_best_model()

    def _copy_final_best_model(self) -> None:
        """Copy a best checkpoint on the volume, because the next call may overwrite or delete it."""
        best = self._trainer.state.best_model_checkpoint
        is_needed = self._trainer.args.load_best_model_at_end and self._session.group.is_rank_zero
        if is_needed and best and self._is_on_volume(Path(best)):
            self._session.heartbeat.enter(Phase.SAVING)
            self._open_best_copies().add(Path(best))

    def _open_best_copies(self) -> BestModelCopies:
        """Return the copies of this call. Rank zero only."""
        return BestModelCopies(self._session.job_dir, self._session.checkpoints.find_call_name())

    def _find_best_model(self) -> None:
        """Look up the copy of the best checkpoint, and use it if the original is gone. Collective."""
        if not self._trainer.args.load_best_model_at_end:
            return
        state, group = self._trainer.state, self._session.group
        step = getattr(state, "best_global_step", None)
        copy = self._open_best_copies().find(step) if step and group.is_rank_zero else None
        name = group.broadcast_bytes(str(copy or "").encode()).decode()
        self._best_copy = Path(name) if name else None
        # In a pod other than that of rank zero, the directory may hold nothing but the state of the generators.
        required = "" if self._is_sharded else "trainer_state.json"
        if step and not Path(state.best_model_checkpoint or "/-", required).exists():
            if name:
                state.best_model_checkpoint = name
            elif self._start.step:
                self._report_not_restored("the best model", f"the checkpoint of step {step} is lost")

    def _load_best_model(self, original: Method) -> None:
        """Load the copy for a call that finished earlier, because the original may now be that of a later call."""
        self._finish()
        with ExitStack() as patches:
            # The state keeps the original, which the trainer would otherwise delete under `save_total_limit=1`.
            if self._is_restored_result and self._best_copy is not None:
                state = self._trainer.state
                patches.enter_context(patch_attribute(state, "best_model_checkpoint", str(self._best_copy)))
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
        return not args.save_only_model and (not self._is_sharded or self._is_on_volume(Path(args.output_dir)))

    def _is_on_volume(self, path: Path) -> bool:
        job_dir = self._session.job_dir
        return job_dir is not None and path.resolve().is_relative_to(job_dir.resolve())

    def _save_for_script(self, original: Method, *args: Any, **kwargs: Any) -> None:
        trainer, session = self._trainer, self._session
        source = Path(trainer._get_output_dir(trial=None), f"checkpoint-{trainer.state.global_step}")

        def is_best() -> bool:
            best = trainer.state.best_model_checkpoint if trainer.args.load_best_model_at_end else None
            return session.group.is_rank_zero and Path(best or "") == source

        def save() -> None:
            original(*args, **kwargs)
            if is_best() and not self._is_sharded:
                record_best_model(trainer.model, source)

        if not self._can_use_script_checkpoints or session.job_dir is None:
            save()
        else:
            if session.group.is_rank_zero:
                _break_hard_links(source)
            with session.save(source=source) as draft:
                save()
                if draft is not None:
                    with session.catch_write_errors():
                        self._write_omitted_weights(draft)
                self._write_state(draft, after_script_save=True)
                rng_file = source / f"rng_state_{session.group.rank}.pth"
                if draft is not None and rng_file.exists():  # Rank zero may be in a pod that does not have it.
                    with session.catch_write_errors():
                        shutil.copyfile(rng_file, draft / rng_file.name)
        if is_best() and not self._is_on_volume(source):
            self._open_best_copies().add(source)

    def _save(self, *, is_finished: bool = False) -> None:
        """Have the trainer write a checkpoint that only goes to the volume. Collective."""
        session = self._session
        with session.save(is_finished=is_finished) as draft:
            if draft is None:
                return
            with session.catch_write_errors():
                self._write_trainer_files(draft)
            self._write_state(draft, after_script_save=False)
            session.group.barrier()
            if session.group.is_rank_zero:
                self._move_trainer_files(draft)

    def _write_trainer_files(self, draft: Path) -> None:
        trainer = self._trainer
        with ExitStack() as patches:
            patches.enter_context(patch_attribute(trainer, "_get_output_dir", lambda *_, **__: str(draft)))
            for name, value in _OWN_SAVE_ARGUMENTS.items():
                patches.enter_context(patch_attribute(trainer.args, name, value))
            type(trainer)._save_checkpoint(trainer, trainer.model_wrapped, None)
        self._write_omitted_weights(draft)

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

    def _write_state(self, draft: Path | None, *, after_script_save: bool) -> None:
        """Add files to a checkpoint. Collective."""


def _read_step(checkpoint: Path) -> int:
    with suppress(OSError, ValueError, KeyError):  # The trainer reports what is wrong with the checkpoint.
        return int(json.loads((checkpoint / "trainer_state.json").read_bytes())["global_step"])
    return 0


def _break_hard_links(directory: Path) -> None:
    """Give the files of a checkpoint their own copies, because the trainer is about to overwrite them in place."""
    for path in list(directory.rglob("*")):
        with suppress(OSError):  # The verified checkpoint that shares the file then fails its next verification.
            if path.is_file() and path.stat().st_nlink > 1:
                copy = path.with_name(f".{path.name}.disttrain")
                shutil.copy2(path, copy)
                copy.replace(path)
