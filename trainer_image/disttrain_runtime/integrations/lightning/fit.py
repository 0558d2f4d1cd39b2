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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, redirect_stdout, suppress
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
from disttrain_runtime.integrations.lightning.roots import InitialObjects, find_state_roots
from disttrain_runtime.integrations.lightning.validation import ValidationLoaders, list_loaders
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.rank.features import guard, switch_off
from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.recovery.checks.resize_proof import ResizeProof
from disttrain_runtime.recovery.client import (
    Capture,
    Finished,
    FromCheckpoint,
    FromScript,
    FromSnapshot,
    SaveReason,
    SessionClient,
    Start,
    TrainingCall,
    WeightReview,
    get_checkpoint_path,
    get_saved_world_size,
    has_optimizers,
    is_from_memory,
)
from disttrain_runtime.recovery.data.passes import OtherLoaders
from disttrain_runtime.recovery.global_batch import REGROUPED, UNKNOWN_BATCH
from disttrain_runtime.recovery.restore.load import convert_to_recovery_error
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.session import TrainingSession, connect_for_training
from disttrain_runtime.recovery.state.buffers import fit_buffers, list_buffers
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
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED, get_scheduled_rate
from disttrain_runtime.torch_compat.pytree import tree_leaves, tree_map_only
from disttrain_runtime.training_calls.hyperparameters import InitialHyperparameters

_MEMORY_PATH = "<memory of this pod>"
"""Lightning calls the hooks of a resume only if it has a path, which it also prints."""
_LOAD_PROBLEM = "the state in memory cannot be loaded"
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
_CONNECTOR = Patch(
    "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector.{restore_loops, "
    "restore_datamodule, _restore_modules_and_callbacks, resume_start, dump_checkpoint}",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_STRATEGY = Patch(
    "lightning.pytorch.strategies:Strategy.{load_checkpoint, load_model_state_dict, load_optimizer_state_dict, "
    "lightning_module_state_dict, optimizer_state, optimizer_step, setup_optimizers}",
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
_LOAD_FILE = Patch(
    "lightning.pytorch.plugins:TorchCheckpointIO.load_checkpoint", feature=Feature.LIGHTNING, scope=Scope.BLOCK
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
    client = FitCall(package, trainer, session, initial, run, ckpt_path, options)
    with session.protect(client, named, files.read_global_step) as start:
        return client.train(start)


class FitCall(SessionClient):
    """The client of the session. Each of its hooks takes the method that it replaces as its first argument."""

    _start: Start

    def __init__(
        self,
        package: ModuleType,
        trainer: Any,
        session: TrainingSession,
        initial: InitialObjects,
        run: Callable[..., Any],
        ckpt_path: Any,
        options: dict[str, Any],
    ) -> None:
        self._package = package
        self._trainer = trainer
        self._session = session
        self._initial = initial
        self._run = run
        self._ckpt_path = ckpt_path
        self._options = options
        self._model = trainer.lightning_module
        self._data = DataTracker(package, trainer, session)
        self._other_loaders = OtherLoaders(
            partial(list_loaders, trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop)
        )
        self._validation_loaders = ValidationLoaders(trainer)
        self._is_finished = False
        self._point: ResumePoint | None = None
        """Where to resume, until that is done."""
        self._load_postponed: Callable[[], None] = _skip
        self._has_started = self._has_resized = self._is_regrouped = self._is_in_batch = False
        self._packed: Mapping[str, Any] = {}
        self._saved_weights: Mapping[str, Tensor] = {}
        """Lightning's checkpoint and the weights of a snapshot, until they are restored."""
        self._is_parallel = support.is_model_parallel(package, trainer.strategy)
        self._has_gradients = not self._model.automatic_optimization and (
            self._is_parallel or support.is_replicated(package, trainer.strategy)
        )
        self._num_replicas = (
            trainer.strategy.distributed_sampler_kwargs["num_replicas"] if self._is_parallel else trainer.world_size
        )
        self._outputs: Mapping[str, Any] = {}
        self._files: frozenset[str] = frozenset()
        self._scaled_batch: resize.SampledBatch | None = None
        """The saved global batch, if other ranks have begun the training."""
        self._global_batch: resize.SampledBatch | None = None
        self._batch_obstacle = ""
        self._proof = ResizeProof(session.group, session.sizes)
        self._hyperparameters = InitialHyperparameters(session)
        self._update_loss: Tensor | float = 0.0
        self._max_steps = self._proof.keep_setting("max_steps", trainer.max_steps, None)
        self._accumulation = trainer.accumulate_grad_batches
        """The script's own setting."""
        self._outer_error = sys.exc_info()[1]
        """The error that the script is handling, if it has called `fit` in an `except` block."""
        self._total_steps: int | None = None
        self._is_training = False

    def train(self, start: Start) -> Any:
        """Run `fit` from `start`."""
        trainer = self._trainer
        path = get_checkpoint_path(start)
        ckpt_path = self._ckpt_path
        self._start = start
        self._is_finished = isinstance(start, Finished)
        if isinstance(start, FromSnapshot):
            ckpt_path = _MEMORY_PATH
        elif isinstance(start, FromCheckpoint | Finished):
            self._point = resume.read_resume_point(start.path, self._session.group.rank, start.world_size)
            ckpt_path = self._point.file
        elif path is not None and self._is_plain_resume:
            ckpt_path = path / resume.CHECKPOINT_FILE
        elif path or files.to_local_path(ckpt_path):
            ckpt_path = path
        has_point = isinstance(start, FromSnapshot) or self._point is not None
        if (has_point or self._is_plain_resume) and "weights_only" in self._options:
            self._options = {**self._options, "weights_only": False}
        with ExitStack() as patches:
            is_resuming = has_point and not (self._point is not None and self._point.is_end)
            patches.enter_context(self._data.attach(is_resuming=is_resuming or self._is_finished))
            patches.callback(self._proof.close)
            patches.enter_context(_TRAINER.apply(self._run_stage, owner=trainer, name="_run_stage"))
            patches.enter_context(
                _STRATEGY.apply(self._set_up_optimizers, owner=trainer.strategy, name="setup_optimizers")
            )
            # Lightning's handler communicates at whatever point the signal arrives, which can hang.
            patches.enter_context(_SIGNALS.apply(_skip, owner=trainer._signal_connector))
            patches.enter_context(_FIT_LOOP.apply(self._set_up_data, owner=trainer.fit_loop, name="setup_data"))
            if has_point:
                _load_on_cpu(patches, trainer.strategy.checkpoint_io)
                patches.callback(self._undo_scaling)
                steps: dict[str, Handler] = {
                    "_restore_modules_and_callbacks": self._restore_modules,
                    "resume_start": self._load_with_credentials,
                    "restore_loops": _skip,
                    "restore_datamodule": self._restore_datamodule,
                }
                patches.enter_context(_CONNECTOR.apply_each(steps, owner=trainer._checkpoint_connector))
                if support.is_replicated(self._package, trainer.strategy):
                    patches.enter_context(
                        _STRATEGY.apply(self._load_model, owner=trainer.strategy, name="load_model_state_dict")
                    )
                if has_optimizers(start):
                    patches.enter_context(
                        _STRATEGY.apply(_skip, owner=trainer.strategy, name="load_optimizer_state_dict")
                    )
            note: dict[str, Handler] = {"_restore_modules_and_callbacks": self._note_buffers}
            patches.enter_context(_CONNECTOR.apply_each(note, owner=trainer._checkpoint_connector))
            return self._run(ckpt_path and str(ckpt_path), **self._options)

    @property
    def _is_plain_resume(self) -> bool:
        return isinstance(self._start, FromScript) and self._start.is_plain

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
        self._proof.check_replicas(review, self._trainer.optimizers)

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
        with _STRATEGY.apply_each(readers, owner=trainer.strategy):
            checkpoint = self._dump_checkpoint()
        weights = self._export_weights()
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
        self._saved_weights = state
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
                _CONNECTOR.apply(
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
        updates = self._proof.save(snapshot.list_schedulers(self._trainer))
        return replace(
            shared,
            global_batch=self._global_batch,
            batch_obstacle=self._batch_obstacle,
            updates=updates,
            hyperparameters=self._hyperparameters.save(),
            accumulation=self._accumulation,
        )

    def _export_weights(self) -> dict[str, Tensor]:
        return export_shard(self._model) if self._is_parallel else export_weights(self._model)

    def _dump_checkpoint(self) -> dict[str, Any]:
        with preserve_rng():  # This runs hooks of the script at steps at which they would not run otherwise.
            checkpoint: dict[str, Any] = self._trainer._checkpoint_connector.dump_checkpoint(False)
        return hparams.remove_credentials(self._trainer, checkpoint)

    def _load_with_credentials(self, load: Handler, *args: Any, **kwargs: Any) -> None:
        load(*args, **kwargs)
        hparams.restore_credentials(self._trainer, self._trainer._checkpoint_connector._loaded_checkpoint)

    def _read_gradients(self) -> dict[str, Tensor]:
        """Return the gradients that a batch with manual optimization leaves to the next one."""
        parameters = list_sharded_parameters(self._model).items() if self._has_gradients else ()
        return {name: get_local_tensor(p.grad) for name, p in parameters if p.grad is not None}

    # The loops

    def _run_stage(self, run_stage: Callable[[], Any]) -> Any:
        """Train. The hooks into the loops start only here, because `on_fit_start` may run a learning rate finder."""
        trainer = self._trainer
        loop = self._trainer.fit_loop.epoch_loop
        point = self._point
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
                patches.enter_context(_EPOCH_LOOP.apply(_skip, owner=loop, name="_broadcast_sigterm_tensor"))
            if self._is_finished:
                patches.enter_context(_TRAINER.apply(_skip, owner=trainer, name="_run_sanity_check"))
            if point is not None:
                for callback in snapshot.list_model_checkpoints(self._package, trainer):
                    patches.enter_context(_FILE_EXISTS.apply(partial(self._is_name_taken, callback), owner=callback))
            return run_stage()

    def _run_fit_loop(self, run: Callable[[], None]) -> None:
        trainer = self._trainer
        session = self._session
        point = self._point
        if point is None:
            callbacks = snapshot.list_model_checkpoints(self._package, trainer) if trainer.is_global_zero else []
            paths = [path for callback in callbacks for path in files.list_checkpoints(callback.dirpath)]
            self._files = frozenset(trainer.strategy.broadcast(paths))
            batches = trainer.fit_loop.epoch_loop.batch_progress
            if self._is_plain_resume and batches.total.processed < batches.total.started:
                batches.increment_processed()  # A sync point precedes this, so Lightning would add a step to the epoch.
        else:
            self._files = point.shared.files
            if point.is_end:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
                self._point = None
                self._continue_result(point)
        if not self._is_finished:
            trainer.should_stop = False
            with ExitStack() as patches:
                patches.enter_context(_FIT_LOOP.apply(self._end_training, owner=trainer.fit_loop, name="on_run_end"))
                run()
        # It may create objects that the result fills.
        elif support.has_script_hook(self._package, trainer, "on_train_start"):
            trainer.fit_loop.setup_data()
            trainer.fit_loop.on_run_start()
        if not self._has_started:
            self._start_training(point, _skip)
        if session.step != trainer.global_step:  # A hook has stepped, or only Lightning could read the checkpoint.
            session.end_step(trainer.global_step)
        self._is_training = False
        self._validation_loaders.release()  # Lightning stops their workers, so the result must not continue them.
        self._update_status()
        session.finish_steps()
        if not self._is_finished:
            session.save(SaveReason.RESULT)

    def _continue_result(self, point: ResumePoint) -> None:
        """Convert the count of batches of a finished run, if another number of ranks adds epochs to it."""
        trainer, saved = self._trainer, point.shared.global_batch
        if self._is_finished or point.world_size == trainer.world_size:
            return
        if saved is None or (self._scaled_batch is None and saved.batch.world_size != trainer.world_size):
            lost = "the global batch (the number of ranks has changed)"
            self._session.checks.add_not_restored(lost, kind=Deviation.CHOSEN)
            return
        total = vars(trainer.fit_loop.epoch_loop.batch_progress.total)
        total.update({name: count * point.world_size // trainer.world_size for name, count in total.items()})
        # The schedule has become longer.
        self._proof.begin_trial(saved.batch, point.world_size, None, self._list_all_weights, begins_epoch=True)

    def _end_training(self, on_run_end: Callable[[], None]) -> None:
        self._session.check_last_step(is_final=False)
        on_run_end()

    def _start_training(self, point: ResumePoint | None, on_run_start: Callable[[], None]) -> None:
        """Run the last of the set-up hooks, and let the session track the objects that they have created."""
        package = self._package
        trainer = self._trainer
        session = self._session
        on_run_start()
        self._has_started = True
        objects = {
            "the numbers from the set-up hooks": self._initial.find_assigned_numbers(),
            "the validation loaders": self._validation_loaders,
        }
        roots = find_state_roots(package, trainer, **objects)
        session.track_state(replace(roots, track_loaders=self._other_loaders.track))
        self._load_postponed()
        self._load_postponed = _skip
        if point is None:
            session.restore()
        elif point.file is None:
            session.restorer.preview(b"")
        elif point.is_end:
            if support.has_script_hook(package, trainer, "on_fit_start", "on_train_start"):
                self._load_tensors(point)
            if self._is_finished:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
            self._finish_resume()
            if not self._is_finished:
                self._apply_hyperparameters(point)

    # Steps

    def _start_epoch(self, on_run_start: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        self._is_training = True
        if self._model.automatic_optimization or trainer.max_steps > 0:  # Otherwise a batch may have any number.
            total = trainer.estimated_stepping_batches if self._model.automatic_optimization else trainer.max_steps
            self._total_steps = int(total) if 0 < total < math.inf else None
        self._report_sizes()
        if (point := self._point) is None:
            self._data.start_epoch(partial(on_run_start, fetcher))
            return
        assigned = point.own.data.record if point.own.data is not None else b""
        if (point.world_size, point.shared.num_batches) != (trainer.world_size, trainer.num_training_batches):
            point = self._point = self._adapt_to_epoch(point)
        assert point.own.data is not None
        self._data.resume_epoch(
            partial(on_run_start, fetcher),
            point.own.data,
            is_regrouped=self._is_regrouped,
            assigned=assigned,
            is_shared=self._global_batch is not None,
        )
        index = point.shared.batch_index
        vars(trainer.fit_loop.epoch_loop.batch_progress.current).update(
            ready=index, started=index, processed=index, completed=index
        )
        if fetcher.length is not None:
            fetcher.fetched = index
            fetcher.done = False

    def _report_sizes(self) -> None:
        """Report the numbers of ranks that can keep the global batch. A hook may have changed it for this epoch."""
        trainer, sizes = self._trainer, self._session.sizes
        if (scaled := self._scaled_batch) is not None:
            if trainer.accumulate_grad_batches != scaled.batch.scale(scaled.batch.accumulation, trainer.world_size):
                sizes.refuse(resize.CHANGED_ACCUMULATION, scaled.batch.world_size)
            self._global_batch = scaled
        else:
            self._batch_obstacle = resize.find_obstacle(self._package, trainer, self._accumulation)
            self._global_batch = None if self._batch_obstacle else resize.describe_batch(trainer)
        if self._global_batch is None:
            sizes.report_obstacle(self._batch_obstacle)
        else:
            sizes.report(self._global_batch.batch)

    def _adapt_to_epoch(self, point: ResumePoint) -> ResumePoint:
        trainer = self._trainer
        if self._global_batch is not None and self._global_batch == point.shared.global_batch:
            self._has_resized = True
            return resume.scale_point(point, point.world_size, trainer.world_size)
        is_same_group = point.world_size == trainer.world_size and self._scaled_batch is None
        if is_same_group and resume.has_same_steps(point, trainer.num_training_batches, self._accumulation):
            self._is_regrouped = True
            self._session.report_edit(REGROUPED)
            point = resume.regroup_point(point, trainer.num_training_batches, self._accumulation)
            return replace(point, shared=snapshot.replace_accumulation(trainer, point.shared))
        kind = Deviation.CHOSEN  # `GroupSizes` has refused a resize that the user has not allowed.
        if point.world_size == trainer.world_size:
            if is_from_memory(self._start):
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

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        self._session.begin_step()
        try:
            advance(fetcher)
        except StopIteration:
            if self._point is not None:
                raise RecoveryError(
                    f"the data ended before batch {self._point.shared.batch_index}, at which training had stopped. "
                    "The data loader must yield the same batches each time the script runs"
                ) from None
            raise
        # The last batch may have made no step, and a callback may have ended training. Validation and saves follow.
        trainer = self._trainer
        can_stop = trainer.current_epoch >= (trainer.min_epochs or 0) and trainer.global_step >= (
            trainer.min_steps or 0
        )
        if self._point is None and (trainer.is_last_batch or (trainer.should_stop and can_stop)):
            self._session.end_epoch()

    def _run_batch(self, run: Callable[..., Any], *args: Any) -> Any:
        if self._point is not None:
            return self._repeat_batch(partial(run, *args), self._point)
        trainer = self._trainer
        session = self._session
        previous_step = trainer.global_step
        self._is_in_batch = True
        outputs = run(*args)
        self._is_in_batch = False
        self._record_batch(outputs, args[-1].get("batch"))
        if self._global_batch is not None:
            self._update_loss = self._update_loss + outputs.get("loss", 0.0)
        if trainer.global_step != previous_step:  # With manual optimization, a batch can have several steps.
            session.end_step(trainer.global_step)
            if trainer.is_last_batch or 0 < trainer.max_steps <= trainer.global_step:
                session.end_epoch()
            self._update_status()
            self._outputs = outputs
            if self._check_update():
                session.sync()
            self._outputs = {}
        return outputs

    def _check_update(self) -> bool:
        """Return whether the state after an update may be saved, which is in doubt for a moment after a resize."""
        trainer = self._trainer
        if self._global_batch is None:
            return True
        loss, self._update_loss = self._update_loss, 0.0
        rate = trainer.optimizers[0].param_groups[0]["lr"] if trainer.optimizers else None
        scheduled = next(map(get_scheduled_rate, snapshot.list_schedulers(trainer)), None)
        is_last = trainer.global_step == self._total_steps
        may_save = self._proof.end_update(loss, None, rate, scheduled, is_last=is_last)
        self._proof.probe_weights(trainer.accumulate_grad_batches, self._list_all_weights)
        return may_save

    def _list_all_weights(self) -> list[Tensor]:
        return resize.list_all_weights(self._trainer)

    def _set_up_validation(self, set_up: Callable[[], None]) -> None:
        self._validation_loaders.setup_data(set_up)
        scaled = None if self._scaled_batch is None else self._scaled_batch.batch
        resize.keep_validation_samples(self._trainer, self._proof, scaled, self._session.sizes)

    def _validate(self, run: Callable[[], Any]) -> Any:
        self._average_replicas()
        return run()

    def _average_replicas(self) -> None:
        """Let a validation or a save see the average after local steps. Collective."""
        # A backward pass may still need the weights, and a save after an error may be that of a single rank.
        if self._point is None and not self._is_in_batch and sys.exc_info()[1] is self._outer_error:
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
            self._proof.forget_updates()

    def _note_buffers(self, restore: Handler, *args: Any, **kwargs: Any) -> None:
        list_buffers(self._model)  # A load and the sanity check both come before the session tracks the model.
        restore(*args, **kwargs)

    def _load_model(self, load: Handler, checkpoint: Mapping[str, Any], **options: Any) -> None:
        if self._point is not None and not self._has_started:  # The set-up hooks must see the initial weights.
            weights = {"state_dict": checkpoint["state_dict"]}
            self._load_postponed = partial(self._load_fitted, load, weights, **options)
        elif self._point is not None:
            self._load_fitted(load, checkpoint, **options)
        else:
            load(checkpoint, **options)

    def _load_fitted(self, load: Handler, checkpoint: Mapping[str, Any], **options: Any) -> None:
        saved = checkpoint["state_dict"]
        if fit_buffers(list_buffers(self._model), saved, self._model.state_dict).keys() != saved.keys():
            options["strict"] = False  # The session restores the other buffers, and checks all weights.
        load(checkpoint, **options)

    def _restore_modules(self, restore: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Load the checkpoint and the callbacks when Lightning would, because later hooks may depend on them."""
        point = self._read_point()
        snapshot.restore_checkpoint_fields(self._trainer, point.own)
        if point.file is not None:
            with self._apply_supplement(point):
                restore(str(point.file), **self._options)  # Lightning omits them if it restores after the set-up.
        else:
            # The set-up hooks must see the initial weights, as they did the first time.
            with (
                self._provide_checkpoint(self._export_weights()),
                _STRATEGY.apply(_skip, owner=self._trainer.strategy, name="load_model_state_dict"),
            ):
                restore(*args, **kwargs)
            self._trainer._checkpoint_connector._ckpt_path = self._ckpt_path
        snapshot.restore_callbacks(self._trainer, point.own)
        if point.own.data is not None:
            self._data.load_datamodule(point.own.data)

    def _read_point(self) -> ResumePoint:
        """Return where to resume, and scale the gradient accumulation if other ranks have begun the training."""
        trainer, sizes = self._trainer, self._session.sizes
        # The state has been arriving while the `setup` hooks ran.
        point = self._point = self._point or self._read_snapshot()
        self._proof.load(point.shared.updates)
        saved = point.shared.global_batch
        if saved is None:
            # DeepSpeed's load fails with an error of its own.
            if not (self._is_finished or trainer.strategy.handles_gradient_accumulation):
                sizes.check_unscaled(point.world_size, point.shared.batch_obstacle or UNKNOWN_BATCH)
            return point
        if not self._is_finished and sizes.is_scaled(saved.batch, point.world_size):
            self._scaled_batch = saved
            trainer.fit_loop.epoch_loop.max_steps = self._proof.keep_setting("max_steps", self._max_steps, saved.batch)
            trainer.accumulate_grad_batches = saved.batch.scale(saved.batch.accumulation, trainer.world_size)
        if not saved.batch.world_size == point.world_size == trainer.world_size:  # Its value is for another size.
            point = self._point = replace(point, shared=snapshot.replace_accumulation(trainer, point.shared))
        return point

    def _undo_scaling(self) -> None:
        if self._scaled_batch is not None:
            self._trainer.accumulate_grad_batches = self._accumulation
            self._trainer.fit_loop.epoch_loop.max_steps = self._max_steps

    def _set_up_data(self, set_up: Callable[[], None]) -> None:
        # A `setup` hook may ask for the length of an epoch before Lightning restores anything.
        if self._point is not None or (isinstance(self._start, FromSnapshot) and not self._has_started):
            self._read_point()
        if self._scaled_batch is None:
            position = None if self._point is None else self._point.own.data
            self._data.set_up(set_up, position, is_tracked=self._has_started)
        else:
            resize.set_up_scaled_data(set_up, self._trainer, self._scaled_batch, self._session.sizes)

    def _read_snapshot(self) -> ResumePoint:
        position = tree_map_only(Tensor, Tensor.cpu, self._session.read_position())  # The GPU may have no room later.
        self._packed = position["checkpoint"]
        with convert_to_recovery_error(_LOAD_PROBLEM):
            world_size = get_saved_world_size(self._start) or self._trainer.world_size
            return resume.unpack_resume_point(position["point"], world_size)

    @contextmanager
    def _provide_checkpoint(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """Let Lightning load the snapshot's checkpoint with these weights inside the block. Collective."""
        with convert_to_recovery_error(_LOAD_PROBLEM):
            checkpoint = resume.unpack_objects(self._packed, weights)
            resume.add_rank_zero_entries(checkpoint, self._session.group)
            with _STRATEGY.apply(lambda *_, **__: checkpoint, owner=self._trainer.strategy, name="load_checkpoint"):
                yield

    @contextmanager
    def _apply_supplement(self, point: ResumePoint) -> Iterator[None]:
        """Complete the sharded checkpoint that Lightning loads inside the block."""
        trainer = self._trainer
        with ExitStack() as patches:
            if self._is_parallel and point.supplement is not None:
                load = partial(
                    shards.load_checkpoint, trainer, point.supplement, point.world_size != trainer.world_size
                )
                patches.enter_context(_STRATEGY.apply(load, owner=trainer.strategy, name="load_checkpoint"))
            yield

    def _restore_datamodule(self, restore: Callable[[], None]) -> None:
        if self._point is not None and self._point.is_end:  # Within an epoch, `DataTracker` does this.
            restore()

    def _repeat_batch(self, run: Callable[[], Any], point: ResumePoint) -> Any:
        """Compute the last batch of the restored step without an update, and put the state of that step in place."""
        trainer = self._trainer
        outputs = {}
        if not trainer.strategy.handles_gradient_accumulation:  # DeepSpeed counts the batches itself.
            # A loss that the script prints here would not belong to any step.
            with (
                _STRATEGY.apply(_run_closure, owner=trainer.strategy, name="optimizer_step"),
                redirect_stdout(io.StringIO()),
            ):
                outputs = run()
        is_last_batch = trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
        self._load_tensors(point)
        if self._has_gradients:
            if self._is_parallel and point.gradients and point.world_size != trainer.world_size:
                lost = "the sharded gradients that the last batch has left"  # No update uses them.
                self._session.checks.add_not_restored(lost, kind=Deviation.CHOSEN)
                point.gradients.clear()
            shards.load_gradients(self._model, point.gradients)
        snapshot.restore(trainer, point.shared, point.own, self._session.checks)
        self._point = None
        self._finish_resume()
        snapshot.check_schedule(trainer, point.shared, self._session.checks)
        self._apply_hyperparameters(point)
        if self._has_resized and self._global_batch is not None:
            self._proof.begin_trial(
                self._global_batch.batch,
                point.world_size,
                snapshot.list_schedulers(trainer),
                self._list_all_weights,
                begins_epoch=is_last_batch,
            )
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

    def _load_tensors(self, point: ResumePoint) -> None:
        """Load the weights and the optimizers, which hooks and the repeated batch may have changed."""
        trainer = self._trainer
        with self._provide_checkpoint(self._saved_weights) if point.file is None else self._apply_supplement(point):
            trainer._checkpoint_connector.restore(str(point.file or _MEMORY_PATH), **self._options)

    def _finish_resume(self) -> None:
        self._session.restore()
        self._packed = self._saved_weights = {}
        self._trainer._checkpoint_connector._ckpt_path = self._ckpt_path  # `trainer.ckpt_path` returns this.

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


def _load_on_cpu(patches: ExitStack, plugin: Any) -> None:
    """Replace Lightning's default `map_location`, a function, with which torch cannot load a tensor subclass."""

    def load_on_cpu(load: Handler, /, *args: Any, **options: Any) -> Any:
        return load(*args, **{"map_location": "cpu", **options})

    plugin = getattr(plugin, "checkpoint_io", None) or plugin  # `AsyncCheckpointIO` wraps another plugin.
    if getattr(plugin.load_checkpoint, "__qualname__", "") == "TorchCheckpointIO.load_checkpoint":
        patches.enter_context(_LOAD_FILE.apply(load_on_cpu, owner=plugin))


def _run_closure(_step: Handler, optimizer: Any, closure: Callable[[], Any], *_: Any, **__: Any) -> Any:
    setattr(optimizer, HAS_STEPPED, True)  # Otherwise a scheduler warns that it steps before the optimizer.
    return closure()


def _skip(*_: Any, **__: Any) -> None:
    pass
