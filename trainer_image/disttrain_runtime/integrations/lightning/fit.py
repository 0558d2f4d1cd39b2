"""Runs one call of `Trainer.fit` in a `TrainingSession`.

Training continues from the moment right after an optimizer step. Lightning cannot resume there, and its own restart
logic repeats or skips batches, validations and scheduler steps. So new processes run `fit` as if for the first time,
with the counters set to the start of the epoch and the data moved to the last batch of that step. They compute that
batch without an update, and then put the saved state in place. Lightning's loops go on from there by themselves.

The repeated batch also recreates the state that exists only after a step: logged metrics, and DDP's final gradient
buckets, on which the order of summation depends. The session undoes the batch's changes to the module and the
callbacks.

The sync point comes before `on_train_batch_end`, so that this hook, the validation and the script's saves run again on
the restored state. With a later one, the repeated batch would have to leave out that hook, which may undo the changes
that `on_train_batch_start` has done, or run it on a state that no step had, which it may save.
"""

from __future__ import annotations

import io
import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.instrumentation.unprotected import ignore_training
from disttrain_runtime.integrations.lightning import files, hparams, resize, resume, shards, snapshot, support
from disttrain_runtime.integrations.lightning.data import DataTracker
from disttrain_runtime.integrations.lightning.resume import ResumePoint
from disttrain_runtime.integrations.lightning.resumer import CONNECTOR, STRATEGY, FitResumer, skip_call
from disttrain_runtime.integrations.lightning.roots import InitialObjects, find_state_roots
from disttrain_runtime.integrations.lightning.scaler import BatchScaler
from disttrain_runtime.integrations.lightning.validation import ValidationLoaders, list_loaders
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.rank.features import guard, switch_off
from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.recovery.client import Capture, SaveReason, SessionClient, Start, TrainingCall, WeightReview
from disttrain_runtime.recovery.data.passes import OtherLoaders
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.session import TrainingSession, connect_for_training
from disttrain_runtime.recovery.state.dtensors import get_local_tensor, list_local_tensors
from disttrain_runtime.recovery.state.rank_state import (
    export_shard,
    export_weights,
    load_shard,
    load_weights,
    preserve_rng,
)
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED
from disttrain_runtime.torch_compat.pytree import tree_leaves
from disttrain_runtime.training_calls.hyperparameters import InitialHyperparameters

_LOSS_NAMES = ("loss", "train_loss", "train/loss")
"""Where the loss is looked for if `training_step` returns none."""

_TRAINER = Patch(
    "lightning.pytorch:Trainer.{_run_stage, _run_sanity_check, save_checkpoint}",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_SIGNALS = Patch(
    "lightning.pytorch.trainer.connectors.signal_connector:_SignalConnector.register_signal_handlers",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_FIT_LOOP = Patch(
    "lightning.pytorch.loops:_FitLoop.{run, setup_data, on_run_start, on_run_end}",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_EPOCH_LOOP = Patch(
    "lightning.pytorch.loops:_TrainingEpochLoop.{on_run_start, advance, _broadcast_sigterm_tensor}",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_VALIDATION = Patch(
    "lightning.pytorch.loops:_EvaluationLoop.{setup_data, run}", feature=Feature.LIGHTNING, scope=Scope.BLOCK
)
_OPTIMIZATION = Patch(
    "lightning.pytorch.loops.optimization:{_AutomaticOptimization, _ManualOptimization}.run",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_FILE_EXISTS = Patch(
    "lightning.pytorch.callbacks:ModelCheckpoint.file_exists", feature=Feature.LIGHTNING, scope=Scope.BLOCK
)


def run_fit(
    package: ModuleType, run: Callable[..., Any], trainer: Any, model: Any, ckpt_path: Any, options: dict[str, Any]
) -> Any:
    """Call `run`, which is Lightning's `Trainer._run`, in a session if that is possible."""
    identity = None
    is_tuning = False
    with guard(Feature.LIGHTNING):
        is_tuning = support.is_tuner_call(trainer)
        if not is_tuning and connect_for_training(trainer.world_size) is not None:
            if reason := support.find_unsupported_feature(package, trainer, model):
                switch_off(Feature.LIGHTNING, reason)
            else:
                initial = InitialObjects(package, trainer)
                identity = support.identify_call(trainer, model)
    if identity is None:
        with ignore_training() if is_tuning else nullcontext():
            return run(ckpt_path, **options)
    trainer.strategy.setup_environment()  # This creates the process group, which the session needs first.
    call = TrainingCall(
        identity=identity,
        device=trainer.strategy.root_device,
        is_sharded=not support.is_replicated(package, trainer.strategy),
        obstacle=support.find_snapshot_obstacle(package, trainer),
        checks_data_position=True,
        kept_checkpoints=files.count_kept_checkpoints(trainer.checkpoint_callbacks),
    )
    session = TrainingSession(call)
    named = files.to_local_path(ckpt_path)
    if named is not None and trainer.is_global_zero and files.is_torn_last_checkpoint(named):
        session.status.add_note(f"{named} was skipped, because it is incomplete")
        named = None
    client = FitCall(package, trainer, session, initial)
    with session.protect(client, named, files.read_global_step) as start:
        return client.train(start, run, ckpt_path, options)


class FitCall(SessionClient):
    """The client of the session. Each of its hooks takes the method that it replaces as its first argument."""

    _resumer: FitResumer

    def __init__(self, package: ModuleType, trainer: Any, session: TrainingSession, initial: InitialObjects) -> None:
        self._package = package
        self._trainer = trainer
        self._session = session
        self._initial = initial
        self._model = trainer.lightning_module
        self._data = DataTracker(package, trainer, session)
        self._other_loaders = OtherLoaders(
            partial(list_loaders, trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop)
        )
        self._validation_loaders = ValidationLoaders(trainer)
        self._is_parallel = support.is_model_parallel(package, trainer.strategy)
        self._has_gradients = not self._model.automatic_optimization and (
            self._is_parallel or support.is_replicated(package, trainer.strategy)
        )
        self._num_replicas = (
            trainer.strategy.distributed_sampler_kwargs["num_replicas"] if self._is_parallel else trainer.world_size
        )
        self._outputs: Mapping[str, Any] = {}
        self._files: frozenset[str] = frozenset()
        self._scaler = BatchScaler(package, trainer, session)
        self._hyperparameters = InitialHyperparameters(session)
        self._outer_error = sys.exc_info()[1]
        """The error that the script is handling, if it has called `fit` in an `except` block."""
        self._total_steps: int | None = None
        self._is_training = self._is_in_batch = False

    def train(self, start: Start, run: Callable[..., Any], ckpt_path: Any, options: dict[str, Any]) -> Any:
        """Call Lightning's `run` from `start`, in place of the script's call with these arguments."""
        trainer, strategy = self._trainer, self._trainer.strategy
        resumer = FitResumer(self._package, trainer, self._session, self._data, self._scaler, start, ckpt_path, options)
        self._resumer = resumer
        with ExitStack() as patches:
            path = resumer.attach(patches)
            patches.callback(self._scaler.proof.close)
            patches.enter_context(_TRAINER.apply(self._run_stage, owner=trainer, name="_run_stage"))
            patches.enter_context(STRATEGY.apply_each({"setup_optimizers": self._set_up_optimizers}, owner=strategy))
            # Lightning's handler communicates at whatever point the signal arrives, which can hang.
            patches.enter_context(_SIGNALS.apply(skip_call, owner=trainer._signal_connector))
            patches.enter_context(_FIT_LOOP.apply(resumer.set_up_data, owner=trainer.fit_loop, name="setup_data"))
            return run(path, **resumer.options)

    # The interface of a `SessionClient`

    @override
    def list_weights(self) -> Sequence[Tensor]:
        """Return this rank's part of each parameter."""
        return list_local_tensors(list_sharded_parameters(self._model).values())

    @override
    def list_wrappers(self) -> Sequence[torch.nn.Module]:
        """Return the module as the strategy has wrapped it."""
        return [self._trainer.strategy.model]

    @override
    def check_weights(self, review: WeightReview) -> None:
        self._scaler.proof.check_replicas(review, self._trainer.optimizers)

    @override
    def capture(self) -> Capture:
        """Return the weights, and all else as the position, because Lightning loads a checkpoint before its set-up."""
        trainer = self._trainer
        for logger in trainer.loggers:  # A failure ends the process without their `finalize`.
            with suppress(Exception):
                logger.save()
        readers: dict[str, Handler] = {"optimizer_state": lambda *_: {"state": {}, "param_groups": []}}
        if self._is_parallel:
            readers["lightning_module_state_dict"] = lambda _: shards.read_state_dict(self._model)
        with STRATEGY.apply_each(readers, owner=trainer.strategy):
            checkpoint = self._dump_checkpoint()
        weights = export_shard(self._model) if self._is_parallel else export_weights(self._model)
        shared = self._capture_shared()
        own = snapshot.capture_rank(self._package, trainer, self._outputs, self._data.capture())
        position = {
            "point": resume.pack_resume_point(shared, own, self._read_gradients()),
            "checkpoint": resume.pack_objects(checkpoint, weights),
        }
        return Capture(position=position, state=weights)

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the weights."""
        self._resumer.saved_weights = state
        (load_shard if self._is_parallel else load_weights)(self._model, state)

    @override
    def save_files(self, draft: Draft) -> None:
        """Write Lightning's checkpoint, and the state that it lacks for an exact resume."""
        trainer = self._trainer
        path = draft.path / resume.CHECKPOINT_FILE
        supplement = shards.capture_supplement(trainer, self._session.group) if self._is_parallel else None
        if support.is_replicated(self._package, trainer.strategy):
            checkpoint = self._dump_checkpoint()
            # The script's CheckpointIO may write elsewhere, or in the background.
            if trainer.is_global_zero and not draft.deferred.add_torch_file(resume.CHECKPOINT_FILE, checkpoint):
                with path.open("wb") as file:
                    torch.save(checkpoint, file)
        else:
            with (
                draft.catch_collective_errors(),
                preserve_rng(),
                shards.keep_optimizers_empty(trainer) if self._is_parallel else nullcontext(),
                CONNECTOR.apply(
                    lambda dump, *args, **kwargs: hparams.remove_credentials(trainer, dump(*args, **kwargs)),
                    owner=trainer._checkpoint_connector,
                    name="dump_checkpoint",
                ),
            ):
                type(trainer).save_checkpoint(trainer, path, False)
        shared = self._capture_shared()
        data = None if draft.is_result else self._data.capture()
        own = snapshot.capture_rank(self._package, trainer, self._outputs, data)
        resume.write_resume_point(draft.path, trainer.global_rank, shared, own, self._read_gradients(), supplement)

    def _capture_shared(self) -> snapshot.SharedSnapshot:
        shared = snapshot.capture_shared(self._trainer, self._files)
        updates = self._scaler.proof.save(snapshot.list_schedulers(self._trainer))
        return replace(
            shared,
            global_batch=self._scaler.global_batch,
            batch_obstacle=self._scaler.obstacle,
            updates=updates,
            hyperparameters=self._hyperparameters.save(),
            accumulation=self._scaler.accumulation,
        )

    def _dump_checkpoint(self) -> dict[str, Any]:
        with preserve_rng():  # This runs hooks of the script at steps at which they would not run otherwise.
            checkpoint: dict[str, Any] = self._trainer._checkpoint_connector.dump_checkpoint(False)
        return hparams.remove_credentials(self._trainer, checkpoint)

    def _read_gradients(self) -> dict[str, Tensor]:
        """Return the gradients that a batch with manual optimization leaves to the next one."""
        parameters = list_sharded_parameters(self._model).items() if self._has_gradients else ()
        return {name: get_local_tensor(p.grad) for name, p in parameters if p.grad is not None}

    # The loops

    def _run_stage(self, run_stage: Callable[[], Any]) -> Any:
        """Train. The hooks into the loops start only here, because `on_fit_start` may run a learning rate finder."""
        trainer = self._trainer
        loop = self._trainer.fit_loop.epoch_loop
        point = self._resumer.point
        if point is not None and not point.is_end:
            snapshot.write_counters(trainer, point.shared.counters)
            snapshot.rewind_counters(trainer)
            snapshot.restore_param_groups(trainer, point.shared)
        with ExitStack() as patches:
            start_training = partial(self._start_training, point)
            patches.enter_context(_FIT_LOOP.apply(self._run_fit_loop, owner=trainer.fit_loop, name="run"))
            patches.enter_context(_FIT_LOOP.apply(start_training, owner=trainer.fit_loop, name="on_run_start"))
            patches.enter_context(_EPOCH_LOOP.apply(self._start_epoch, owner=loop, name="on_run_start"))
            patches.enter_context(_EPOCH_LOOP.apply(self._advance, owner=loop, name="advance"))
            validation: dict[str, Handler] = {"setup_data": self._set_up_validation, "run": self._validate}
            patches.enter_context(_VALIDATION.apply_each(validation, owner=loop.val_loop))
            patches.enter_context(_OPTIMIZATION.apply(self._run_batch, owner=loop.automatic_optimization))
            patches.enter_context(_OPTIMIZATION.apply(self._run_batch, owner=loop.manual_optimization))
            patches.enter_context(_TRAINER.apply(self._save_script_checkpoint, owner=trainer, name="save_checkpoint"))
            if hasattr(loop, "_broadcast_sigterm_tensor"):
                patches.enter_context(_EPOCH_LOOP.apply(skip_call, owner=loop, name="_broadcast_sigterm_tensor"))
            if self._resumer.is_finished:
                patches.enter_context(_TRAINER.apply(skip_call, owner=trainer, name="_run_sanity_check"))
            if point is not None:
                for callback in snapshot.list_model_checkpoints(self._package, trainer):
                    patches.enter_context(_FILE_EXISTS.apply(partial(self._is_name_taken, callback), owner=callback))
            return run_stage()

    def _run_fit_loop(self, run: Callable[[], None]) -> None:
        trainer = self._trainer
        session = self._session
        point = self._resumer.point
        if point is None:
            callbacks = snapshot.list_model_checkpoints(self._package, trainer) if trainer.is_global_zero else []
            paths = [path for callback in callbacks for path in files.list_checkpoints(callback.dirpath)]
            self._files = frozenset(trainer.strategy.broadcast(paths))
            batches = trainer.fit_loop.epoch_loop.batch_progress
            if self._resumer.is_plain and batches.total.processed < batches.total.started:
                batches.increment_processed()  # A sync point precedes this, so Lightning would add a step to the epoch.
        else:
            self._files = point.shared.files
            if point.is_end:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
                self._resumer.point = None
                if not self._resumer.is_finished:
                    self._scaler.continue_result(point)
        if not self._resumer.is_finished:
            trainer.should_stop = False
            with ExitStack() as patches:
                patches.enter_context(_FIT_LOOP.apply(self._end_training, owner=trainer.fit_loop, name="on_run_end"))
                run()
        # It may create objects that the result fills.
        elif support.has_script_hook(self._package, trainer, "on_train_start"):
            trainer.fit_loop.setup_data()
            trainer.fit_loop.on_run_start()
        if not self._resumer.has_started:
            self._start_training(point, skip_call)
        if session.step != trainer.global_step:  # A hook has stepped, or only Lightning could read the checkpoint.
            session.end_step(trainer.global_step)
        self._is_training = False
        self._validation_loaders.release()  # Lightning stops their workers, so the result must not continue them.
        self._update_status()
        session.finish_steps()
        if not self._resumer.is_finished:
            session.save(SaveReason.RESULT)

    def _end_training(self, on_run_end: Callable[[], None]) -> None:
        self._session.check_last_step(is_final=False)
        on_run_end()

    def _start_training(self, point: ResumePoint | None, on_run_start: Callable[[], None]) -> None:
        """Run the last of the set-up hooks, and let the session track the objects that they have created."""
        package = self._package
        trainer = self._trainer
        session = self._session
        on_run_start()
        self._resumer.has_started = True
        objects = {
            "the numbers from the set-up hooks": self._initial.find_assigned_numbers(),
            "the validation loaders": self._validation_loaders,
        }
        roots = find_state_roots(package, trainer, **objects)
        session.track_state(replace(roots, track_loaders=self._other_loaders.track))
        self._resumer.load_postponed()
        self._resumer.load_postponed = skip_call
        if point is None:
            session.restore()
        elif point.file is None:
            session.restorer.preview(b"")
        elif point.is_end:
            if support.has_script_hook(package, trainer, "on_fit_start", "on_train_start"):
                self._resumer.load_tensors(point)
            if self._resumer.is_finished:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
            self._resumer.finish()
            if not self._resumer.is_finished:
                self._apply_hyperparameters(point)

    # Steps

    def _start_epoch(self, on_run_start: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        self._is_training = True
        if self._model.automatic_optimization or trainer.max_steps > 0:  # Otherwise a batch may have any number.
            total = trainer.estimated_stepping_batches if self._model.automatic_optimization else trainer.max_steps
            self._total_steps = int(total) if 0 < total < math.inf else None
        self._scaler.report_sizes()
        if (point := self._resumer.point) is None:
            self._data.start_epoch(partial(on_run_start, fetcher))
            return
        assigned = point.own.data.record if point.own.data is not None else b""
        if (point.world_size, point.shared.num_batches) != (trainer.world_size, trainer.num_training_batches):
            point = self._resumer.point = self._scaler.adapt_to_epoch(point, self._resumer.start)
        assert point.own.data is not None
        self._data.resume_epoch(
            partial(on_run_start, fetcher),
            point.own.data,
            is_regrouped=self._scaler.is_regrouped,
            assigned=assigned,
            is_shared=self._scaler.global_batch is not None,
        )
        index = point.shared.batch_index
        vars(trainer.fit_loop.epoch_loop.batch_progress.current).update(
            ready=index, started=index, processed=index, completed=index
        )
        if fetcher.length is not None:
            fetcher.fetched = index
            fetcher.done = False

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        self._session.begin_step()
        try:
            advance(fetcher)
        except StopIteration:
            if (point := self._resumer.point) is not None:
                raise RecoveryError(
                    f"the data ended before batch {point.shared.batch_index}, at which training had stopped. "
                    "The data loader must yield the same batches each time the script runs"
                ) from None
            raise
        # The last batch may have made no step, and a callback may have ended training. Validation and saves follow.
        trainer = self._trainer
        can_stop = trainer.current_epoch >= (trainer.min_epochs or 0) and trainer.global_step >= (
            trainer.min_steps or 0
        )
        if self._resumer.point is None and (trainer.is_last_batch or (trainer.should_stop and can_stop)):
            self._session.end_epoch()

    def _run_batch(self, run: Callable[..., Any], *args: Any) -> Any:
        if self._resumer.point is not None:
            return self._repeat_batch(partial(run, *args), self._resumer.point)
        trainer = self._trainer
        session = self._session
        previous_step = trainer.global_step
        self._is_in_batch = True
        outputs = run(*args)
        self._is_in_batch = False
        self._record_batch(outputs, args[-1].get("batch"))
        if self._scaler.global_batch is not None:
            self._scaler.update_loss = self._scaler.update_loss + outputs.get("loss", 0.0)
        if trainer.global_step != previous_step:  # With manual optimization, a batch can have several steps.
            session.end_step(trainer.global_step)
            if trainer.is_last_batch or 0 < trainer.max_steps <= trainer.global_step:
                session.end_epoch()
            self._update_status()
            self._outputs = outputs
            if self._scaler.check_update(self._total_steps):
                session.sync()
            self._outputs = {}
        return outputs

    def _set_up_validation(self, set_up: Callable[[], None]) -> None:
        self._validation_loaders.setup_data(set_up)
        scaled = None if self._scaler.scaled_batch is None else self._scaler.scaled_batch.batch
        resize.keep_validation_samples(self._trainer, self._scaler.proof, scaled, self._session.sizes)

    def _validate(self, run: Callable[[], Any]) -> Any:
        self._average_replicas()
        return run()

    def _average_replicas(self) -> None:
        """Let a validation or a save see the average after local steps. Collective."""
        # A backward pass may still need the weights, and a save after an error may be that of a single rank.
        if self._resumer.point is None and not self._is_in_batch and sys.exc_info()[1] is self._outer_error:
            self._session.replicas.average()

    def _record_batch(self, outputs: Mapping[str, Any], batch: Any) -> None:
        trainer = self._trainer
        progress = self._session.status.progress
        with guard(Feature.LIGHTNING, "for reporting the loss"):
            # Lightning has divided by this.
            loss = outputs.get("loss")
            scale = trainer.accumulate_grad_batches
            if loss is None:
                logged = trainer._logger_connector._callback_metrics
                loss = next((logged[name] for name in _LOSS_NAMES if name in logged), None)
                scale = 1
            if isinstance(loss, Tensor) and loss.numel() == 1:
                progress.add_loss(get_local_tensor(loss).detach().reshape(()) * scale, 1, self._session.step + 1)
            leaves = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
            size = next((len(leaf) for leaf in leaves if isinstance(leaf, Tensor) and leaf.dim()), 0)
            progress.add_samples(size * self._num_replicas)

    def _update_status(self) -> None:
        trainer = self._trainer
        session = self._session
        if trainer.is_global_zero:
            epoch = trainer.current_epoch if self._is_training else max(trainer.current_epoch - 1, 0)
            session.status.set_position(total_steps=self._total_steps, epoch=epoch)
            logged = trainer._logger_connector._callback_metrics.items()
            scalars = ((name, value) for name, value in logged if isinstance(value, Tensor) and value.numel() == 1)
            metrics = {name: value for name, value in scalars if name != "loss"}
            session.status.progress.read_later(metrics, session.status.update_metrics)

    # Resuming

    def _set_up_optimizers(self, set_up: Handler, *args: Any, **kwargs: Any) -> None:
        set_up(*args, **kwargs)
        self._hyperparameters.read(self._trainer.optimizers)

    def _apply_hyperparameters(self, point: ResumePoint) -> None:
        schedulers = snapshot.list_schedulers(self._trainer)
        if self._hyperparameters.apply(point.shared.hyperparameters, self._trainer.optimizers, schedulers):
            self._scaler.proof.forget_updates()

    def _repeat_batch(self, run: Callable[[], Any], point: ResumePoint) -> Any:
        """Compute the last batch of the restored step without an update, and put the state of that step in place."""
        trainer = self._trainer
        outputs = {}
        if not trainer.strategy.handles_gradient_accumulation:  # DeepSpeed counts the batches itself.
            # A loss that the script prints here would not belong to any step.
            with (
                STRATEGY.apply(_run_closure, owner=trainer.strategy, name="optimizer_step"),
                redirect_stdout(io.StringIO()),
            ):
                outputs = run()
        is_last_batch = trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
        self._resumer.load_tensors(point)
        if self._has_gradients:
            if self._is_parallel and point.gradients and point.world_size != trainer.world_size:
                lost = "the sharded gradients that the last batch has left"  # No update uses them.
                self._session.checks.add_not_restored(lost, kind=Deviation.CHOSEN)
                point.gradients.clear()
            shards.load_gradients(self._model, point.gradients)
        snapshot.restore(trainer, point.shared, point.own, self._session.checks)
        self._resumer.point = None
        self._resumer.finish()
        snapshot.check_schedule(trainer, point.shared, self._session.checks)
        self._apply_hyperparameters(point)
        self._scaler.begin_trial(point, begins_epoch=is_last_batch)
        (point.supplement or {}).clear()
        point.gradients.clear()  # They may be as large as the model, and `point` lives as long as `fit`.
        trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = is_last_batch
        self._data.finish_resume()
        self._validation_loaders.report_unknown(self._session.checks)
        self._other_loaders.report_unknown(self._session.checks)
        recomputed = ", ".join(str(name) for name in outputs if name not in point.own.outputs)
        if recomputed and support.has_script_hook(self._package, trainer, "on_train_batch_end"):
            self._session.checks.add_unchecked(
                f"the outputs of one training_step that were computed again ({recomputed})"
            )
        return outputs | point.own.outputs

    # The script's checkpoints

    def _is_name_taken(self, callback: Any, file_exists: Callable[[str, Any], bool], path: str, trainer: Any) -> bool:
        """Ignore the files of saves that are being repeated, which would otherwise get names such as last-v1.ckpt."""
        is_listed = files.to_local_path(path) is not None and Path(path).parent == Path(callback.dirpath)
        return file_exists(path, trainer) and (path in self._files or not is_listed)

    @forwards_calls
    def _save_script_checkpoint(
        self, save: Callable[..., None], filepath: Any, weights_only: bool | None = None, *args: Any, **kwargs: Any
    ) -> None:
        """Save for the script, and let a checkpoint follow. Training could not resume exactly inside a hook."""
        self._average_replicas()
        callbacks = snapshot.list_model_checkpoints(self._package, self._trainer)
        is_periodic = bool(callbacks) and all(callback.monitor is None for callback in callbacks)
        setting = "enable_checkpointing=False and pass no ModelCheckpoint" if is_periodic else ""
        with self._session.measure_script_save(setting):
            save(filepath, weights_only, *args, **kwargs)
        self._files |= {os.fspath(filepath)}
        # The callback may now delete a file that the snapshot names, and a checkpoint may have to wait for the volume.
        self._session.request_save(is_snapshot_enough=True)
        if not weights_only:  # A script cannot resume from weights alone.
            self._session.request_save()


def _run_closure(_step: Handler, optimizer: Any, closure: Callable[[], Any], *_: Any, **__: Any) -> Any:
    setattr(optimizer, HAS_STEPPED, True)  # Otherwise a scheduler warns that it steps before the optimizer.
    return closure()
