"""Runs one call of `Trainer.fit` in a `TrainingSession`.

Training continues from the moment right after an optimizer step. Lightning cannot resume there, and its own restart
logic repeats or skips batches, validations and scheduler steps. So new processes run `fit` as if for the first time,
with the counters set to the start of the epoch and the data moved to the last batch of that step. They compute that
batch without an update, and then put the saved state in place. Lightning's loops go on from there by themselves.

The repeated batch also recreates what exists only after a step: logged metrics, and DDP's final gradient buckets, on
which the order of summation depends. The session undoes what the batch does to the module and the callbacks.
"""

from __future__ import annotations

import io
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.errors import PeerGoneError, RecoveryError, StateMismatchError
from disttrain_runtime.integrations.lightning import files, resume, snapshot, support
from disttrain_runtime.integrations.lightning.data import DataTracker
from disttrain_runtime.integrations.lightning.gradients import LeftoverGradients, read_gradients, sum_gradients
from disttrain_runtime.integrations.lightning.resume import ResumePoint
from disttrain_runtime.integrations.lightning.roots import InitialObjects, find_state_roots
from disttrain_runtime.integrations.lightning.snapshot import SharedSnapshot
from disttrain_runtime.rank.features import guard, switch_off
from disttrain_runtime.recovery.client import SessionClient, Start, SyncPoint, TrainingCall
from disttrain_runtime.recovery.load import convert_to_recovery_error
from disttrain_runtime.recovery.rank_state import capture_rng, export_weights, load_weights, restore_rng
from disttrain_runtime.recovery.session import TrainingSession, connect_for_training
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat.data import LOADER_ITERATOR
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED
from disttrain_runtime.torch_compat.pytree import tree_leaves

FEATURE = "the Lightning integration"
_MAX_RANK_BYTES = 8 * 1024 * 1024
"""The most that a rank sends to its buddies in every step. The usual size is 30 KB."""
_MEMORY_PATH = "<memory of this pod>"
"""Lightning calls the hooks of a resume only if it has a path, which it also prints."""
_LOSS_NAMES = ("loss", "train_loss", "train/loss")
"""Where the loss is looked for if `training_step` returns none."""


def run_fit(
    package: ModuleType, run: Callable[..., Any], trainer: Any, model: Any, ckpt_path: Any, options: dict[str, Any]
) -> Any:
    """Call `run`, which is Lightning's `Trainer._run`, in a session if that is possible."""
    identity = None
    with guard(FEATURE):
        if not support.is_tuner_call(trainer) and connect_for_training(trainer.world_size) is not None:
            if reason := support.find_unsupported_feature(package, trainer, model):
                switch_off(FEATURE, reason)
            else:
                initial = InitialObjects(package, trainer)
                identity = support.identify_call(trainer, model)
    if identity is None:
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
        self._is_finished = False
        self._point: ResumePoint | None = None
        """Where to resume, until that is done."""
        self._has_started = False
        self._adopts_saves = False
        """Whether a file that the script saves after a step can become the checkpoint of that step."""
        self._has_gradients = not self._model.automatic_optimization and support.is_replicated(
            package, trainer.strategy
        )
        self._gradients = LeftoverGradients(self._model)
        self._schedulers: list[Any] = []
        self._outputs: Mapping[str, Any] = {}
        self._last_step: tuple[SharedSnapshot, bytes] | None = None
        self._rank_bytes: bytes | None = None
        self._rng = b""
        self._capture_error = ""
        self._is_updating = False
        self._files: frozenset[str] = frozenset()
        self._saved_step = 0
        self._total_steps: int | None = None
        self._is_training = self._is_first_step_of_epoch = self._is_after_step = self._is_save_due = False

    # The interface of a `SessionClient`

    def train(self, start: Start) -> Any:
        """Run `fit` from `start`."""
        trainer = self._trainer
        checkpoint = start.checkpoint
        ckpt_path = self._ckpt_path
        self._saved_step = start.step
        self._is_finished = checkpoint is not None and checkpoint.is_finished
        if checkpoint is None:
            ckpt_path = _MEMORY_PATH
        elif checkpoint.path is not None and checkpoint.world_size:
            self._point = resume.read_resume_point(checkpoint.path, self._session.group.rank, checkpoint.world_size)
            ckpt_path = self._point.file
        elif checkpoint.path is not None and checkpoint.is_plain:
            ckpt_path = resume.find_lightning_file(checkpoint.path)
        elif checkpoint.path or files.to_local_path(ckpt_path):
            ckpt_path = checkpoint.path
        has_point = checkpoint is None or self._point is not None
        if (has_point or (checkpoint is not None and checkpoint.is_plain)) and "weights_only" in self._options:
            self._options = {**self._options, "weights_only": False}
        with ExitStack() as patches:
            is_resuming = has_point and not (self._point is not None and self._point.is_end)
            patches.enter_context(self._data.attach(is_resuming=is_resuming or self._is_finished))
            _hook(patches, trainer, "_run_stage", self._run_stage)
            # Lightning's handler communicates at whatever point the signal arrives, which can hang.
            _hook(patches, trainer._signal_connector, "register_signal_handlers", _skip)
            if has_point:
                _load_on_cpu(patches, trainer.strategy.checkpoint_io)
                _hook(patches, trainer._checkpoint_connector, "_restore_modules_and_callbacks", self._restore_modules)
                _hook(patches, trainer._checkpoint_connector, "restore_loops", _skip)
                if self._session.restorer.loads_optimizers:
                    _hook(patches, trainer.strategy, "load_optimizer_state_dict", _skip)
                _hook(patches, trainer._checkpoint_connector, "restore_datamodule", self._restore_datamodule)
            return self._run(ckpt_path and str(ckpt_path), **self._options)

    @override
    def list_weights(self) -> Sequence[Tensor]:
        """Return the parameters."""
        return list(self._model.parameters())

    @override
    def count_shards(self, world_size: int) -> int:
        """Return 1, because only a replicated model is kept in memory."""
        return 1

    @override
    def state_dict(self, point: SyncPoint) -> Mapping[str, Any]:
        """Return what `write_checkpoint` would write without the optimizers, and all weights of the module."""
        with patch_attribute(self._trainer.strategy, "optimizer_state", lambda _: {"state": {}, "param_groups": []}):
            checkpoint, shared, gradients = self._dump_last_step(point)
        return resume.pack_objects(
            checkpoint=checkpoint, shared=shared, gradients=gradients, weights=export_weights(self._model)
        )

    @override
    def write_checkpoint(self, directory: Path, point: SyncPoint) -> None:
        """Write the files of all ranks."""
        checkpoint, shared, gradients = self._dump_last_step(point)
        with (directory / resume.CHECKPOINT_FILE).open("wb") as file:
            torch.save(checkpoint, file)
        for rank, own in point.locals.items():
            resume.write_snapshots(
                directory, rank, resume.CHECKPOINT_FILE, replace(shared, callbacks={}), own, gradients
            )

    def _dump_last_step(self, point: SyncPoint) -> tuple[dict[str, Any], SharedSnapshot, dict[str, Tensor]]:
        """Return Lightning's checkpoint, the snapshot and the leftover gradients of the last step, without copies."""
        trainer = self._trainer
        shared, _ = self._get_last_step()
        if missing := [rank for rank, own in point.locals.items() if not own]:
            raise RecoveryError(f"the state of rank {missing[0]} could not be copied")
        ranks = [snapshot.decode_rank_snapshot(own) for own in point.locals.values()]
        if len({own.gradient_sum for own in ranks}) > 1:
            raise RecoveryError("each rank had gradients of its own that no optimizer had used yet")
        is_leaving = self._session.steps.keeps_snapshots
        for logger in trainer.loggers if is_leaving else ():  # This process will end without their `finalize`.
            with suppress(Exception):
                logger.save()
        shared = replace(shared, callbacks=snapshot.read_callbacks(trainer, large=True), is_from_survivor=True)
        snapshot.write_counters(trainer, shared.counters)
        snapshot.restore_param_groups(trainer, shared)
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
        checkpoint.update(lr_schedulers=shared.schedulers, callbacks=shared.callbacks | ranks[0].callbacks)
        if is_leaving:
            return checkpoint, shared, self._gradients.read()
        return checkpoint, shared, read_gradients(self._model) if self._has_gradients else {}

    # The loops

    def _run_stage(self, run_stage: Callable[[], Any]) -> Any:
        """Train. The hooks into the loops start only here, because `on_fit_start` may run a learning rate finder."""
        trainer = self._trainer
        loop = self._trainer.fit_loop.epoch_loop
        point = self._point
        if obstacle := support.find_snapshot_obstacle(self._package, trainer):
            self._session.disable_snapshots(obstacle)
        if point is not None and not point.is_end:
            snapshot.write_counters(trainer, point.shared.counters)
            snapshot.rewind_counters(trainer)
            snapshot.restore_param_groups(trainer, point.shared)
        with ExitStack() as patches:
            _hook(patches, trainer.fit_loop, "run", self._run_fit_loop)
            _hook(patches, trainer.fit_loop, "on_run_start", partial(self._start_training, point))
            _hook(patches, loop.automatic_optimization, "_training_step", self._record_outputs)
            _hook(patches, loop, "on_run_start", self._start_epoch)
            _hook(patches, loop, "advance", self._advance)
            _hook(patches, loop.automatic_optimization, "run", self._run_batch)
            _hook(patches, loop.manual_optimization, "run", self._run_batch)
            _hook(patches, trainer.precision_plugin, "_after_closure", self._after_closure)
            _hook(patches, trainer.strategy, "validation_step", self._validate_batch)
            _hook(patches, trainer, "save_checkpoint", self._save_script_checkpoint)
            if hasattr(loop, "_broadcast_sigterm_tensor"):
                _hook(patches, loop, "_broadcast_sigterm_tensor", _skip)
            for optimizer in trainer.optimizers if self._has_gradients else ():  # The script may bypass Lightning.
                with suppress(AttributeError):  # Some wrappers do not initialize their base class.
                    patches.enter_context(optimizer.register_step_post_hook(lambda *_: self._begin_update()))
            if self._is_finished:
                _hook(patches, trainer, "_run_sanity_check", _skip)
            for callback in snapshot.list_model_checkpoints(self._package, trainer) if point is not None else ():
                _hook(patches, callback, "file_exists", partial(self._is_name_taken, callback))
            return run_stage()

    def _run_fit_loop(self, run: Callable[[], None]) -> None:
        trainer = self._trainer
        session = self._session
        point = self._point
        if point is None:
            callbacks = snapshot.list_model_checkpoints(self._package, trainer) if trainer.is_global_zero else []
            paths = [path for callback in callbacks for path in files.list_checkpoints(callback.dirpath)]
            self._files = frozenset(trainer.strategy.broadcast(paths))
        else:
            self._files = point.shared.files
            if point.is_end:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
                self._point = None
        if not self._is_finished:
            trainer.should_stop = False
            run()
        elif support.has_script_hook(self._package, trainer, "on_train_start"):  # It may create what the result fills.
            trainer.fit_loop.setup_data()
            trainer.fit_loop.on_run_start()
        if not self._has_started:
            self._start_training(point, _skip)
        session.steps.step = trainer.global_step
        self._is_training = False
        self._is_after_step = False
        self._update_status()
        if not self._is_finished:
            self._data.check_step_count()
        session.finish_steps()
        if not self._is_finished:
            self._save(is_finished=True)

    def _start_training(self, point: ResumePoint | None, on_run_start: Callable[[], None]) -> None:
        """Run the last of the set-up hooks, and let the session track the objects that they have created."""
        package = self._package
        trainer = self._trainer
        session = self._session
        on_run_start()
        self._has_started = True
        is_plain = support.is_replicated(package, trainer.strategy) and not support.find_checkpoint_dependency(
            package, trainer
        )
        self._adopts_saves = session.checkpoints.is_enabled and is_plain
        numbers = {"the numbers from the set-up hooks": self._initial.find_assigned_numbers()}
        session.track_state(find_state_roots(package, trainer, **numbers), captures_each_step=self._adopts_saves)
        if point is None:
            session.restorer.confirm_restore()
        elif point.memory is not None:
            with convert_to_recovery_error("the state in memory cannot be loaded"):
                load_weights(self._model, resume.unpack_objects(point.memory)["weights"])
        elif point.is_end:
            if support.has_script_hook(package, trainer, "on_fit_start", "on_train_start"):
                self._load_tensors(point)
            if self._is_finished:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
            self._finish_resume()

    # Steps

    def _start_epoch(self, on_run_start: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        self._is_first_step_of_epoch = self._is_training = True
        if self._model.automatic_optimization or trainer.max_steps > 0:  # Otherwise a batch may have any number.
            total = trainer.estimated_stepping_batches if self._model.automatic_optimization else trainer.max_steps
            self._total_steps = int(total) if 0 < total < math.inf else None
        if (point := self._point) is None:
            self._data.start_epoch(partial(on_run_start, fetcher))
            return
        if (point.world_size, point.shared.num_batches) != (trainer.world_size, trainer.num_training_batches):
            point = self._point = self._adapt_to_epoch(point)
        assert point.own.data is not None
        self._data.resume_epoch(partial(on_run_start, fetcher), point.own.data)
        index = point.shared.batch_index
        vars(trainer.fit_loop.epoch_loop.batch_progress.current).update(
            ready=index, started=index, processed=index, completed=index
        )
        if fetcher.length is not None:
            fetcher.fetched = index
            fetcher.done = False

    def _adapt_to_epoch(self, point: ResumePoint) -> ResumePoint:
        trainer = self._trainer
        if point.world_size == trainer.world_size and point.memory is not None:
            raise RecoveryError("the data loader has another length than before the failure")
        self._session.checks.add_not_restored(
            "the data position and the random state (the number of ranks or the length of an epoch has changed)"
        )
        index = resume.convert_batch_index(
            point, trainer.world_size, trainer.num_training_batches, trainer.accumulate_grad_batches
        )
        return resume.move_to_batch(point, index)

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        self._is_after_step = False
        self._outputs = {}
        self._session.steps.begin_step()
        try:
            advance(fetcher)
        except StopIteration:
            if self._point is not None:
                raise RecoveryError(
                    f"the data ended before batch {self._point.shared.batch_index}, at which training had stopped. "
                    "The data loader must yield the same batches each time the script runs"
                ) from None
            raise

    def _run_batch(self, run: Callable[..., Any], *args: Any) -> Any:
        if self._point is not None:
            return self._repeat_batch(partial(run, *args), self._point)
        trainer = self._trainer
        session = self._session
        previous_step = trainer.global_step
        self._rank_bytes = None
        self._is_updating = False
        outputs = run(*args)
        self._outputs = outputs
        self._record_batch(outputs, args[-1].get("batch"))
        if trainer.global_step == previous_step:
            return outputs
        if self._rank_bytes is None:
            session.steps.step = trainer.global_step - 1  # With manual optimization a batch can have several steps.
            self._exchange()
        self._keep_snapshot()
        session.check_comm_hooks(trainer.strategy.model)
        session.steps.end_step(trainer.global_step, {})
        self._is_after_step = True
        self._update_status()
        flags = session.run_sync_point()
        if flags.copy or flags.save or flags.stop or self._is_save_due:
            session.copy_shard(dict, self._capture_step)
        if flags.save or flags.stop or self._is_save_due:
            self._save()
        if flags.stop:
            session.stop()
        return outputs

    def _capture_step(self) -> bytes:
        """Make the present moment the last step, and return this rank's part of it."""
        rank_bytes = self._capture_rank()
        self._set_last_step(snapshot.capture_shared(self._trainer, self._files), rank_bytes)
        return rank_bytes

    def _validate_batch(self, validation_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._session.steps.raise_if_superseded()  # A validation may run for long without a collective.
        return validation_step(*args, **kwargs)

    def _record_outputs(self, training_step: Callable[..., Any], *args: Any) -> Any:
        result = training_step(*args)
        self._outputs = result.asdict() if result.loss is not None else {}
        return result

    def _after_closure(self, after_closure: Callable[..., None], *args: Any) -> None:
        after_closure(*args)
        self._begin_update()

    def _begin_update(self) -> None:
        if self._is_updating or self._point is not None:
            return
        self._is_updating = True
        if self._session.steps.keeps_snapshots and self._model.automatic_optimization:
            self._exchange()
            return
        # With manual optimization, the rest of the batch changes the rank's state.
        self._session.steps.begin_early_update()
        if self._has_gradients and self._session.steps.keeps_snapshots:
            self._gradients.before_update()

    @property
    def _takes_snapshots(self) -> bool:
        return self._session.steps.keeps_snapshots or self._adopts_saves

    def _capture_rank(self) -> bytes:
        return self._start_rank_capture()()

    def _start_rank_capture(self) -> Callable[[], bytes]:
        total = sum_gradients(self._model) if self._has_gradients and self._session.steps.keeps_snapshots else 0.0
        encode = snapshot.start_rank_capture(self._package, self._trainer, self._outputs, total)
        return lambda: encode(self._data.capture())

    def _exchange(self) -> None:
        """Give the other ranks this rank's state. Collective."""
        read = self._try_capture(self._start_rank_capture) if self._takes_snapshots else None
        self._rank_bytes = self._session.steps.before_update(partial(self._finish_rank_capture, read or bytes))

    def _finish_rank_capture(self, read: Callable[[], bytes]) -> bytes:
        session = self._session
        rank_bytes: bytes = self._try_capture(read) or b""
        is_due = session.steps.keeps_snapshots and self._is_first_step_of_epoch
        if is_due and session.group.all_reduce_max([not 0 < len(rank_bytes) <= _MAX_RANK_BYTES])[0]:
            cause = self._capture_error or "it is too large, or fails on another rank"
            session.disable_snapshots(f"the state of a rank cannot be copied in each step ({cause})")
        self._rng = capture_rng()
        self._is_first_step_of_epoch = False
        return rank_bytes

    def _keep_snapshot(self) -> None:
        self._last_step = None
        if not self._takes_snapshots:
            return
        if capture_rng() != self._rng:  # The optimizer has drawn random numbers.
            self._rank_bytes = self._try_capture(self._capture_rank)
        shared = self._try_capture(lambda: snapshot.capture_shared(self._trainer, self._files))
        if shared is not None and self._rank_bytes:
            self._set_last_step(shared, self._rank_bytes)

    def _set_last_step(self, shared: SharedSnapshot, rank_bytes: bytes) -> None:
        self._last_step = (shared, rank_bytes)
        self._schedulers = snapshot.list_schedulers(self._trainer)
        if self._has_gradients and self._session.steps.keeps_snapshots:
            self._gradients.capture()

    def _try_capture(self, capture: Callable[[], Any]) -> Any:
        try:
            return capture()
        except PeerGoneError:
            raise
        except Exception as error:
            self._capture_error = f"{type(error).__name__}: {error}"
            return None

    def _record_batch(self, outputs: Mapping[str, Any], batch: Any) -> None:
        trainer = self._trainer
        progress = self._session.status.progress
        with guard("reporting Lightning's loss"):
            # Lightning has divided by this.
            loss = outputs.get("loss")
            scale = trainer.accumulate_grad_batches
            if loss is None:
                logged = trainer._logger_connector._callback_metrics
                loss = next((logged[name] for name in _LOSS_NAMES if name in logged), None)
                scale = 1
            if isinstance(loss, Tensor) and loss.numel() == 1:
                progress.add_loss(loss.detach().reshape(()) * scale, 1)
            leaves = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
            size = next((len(leaf) for leaf in leaves if isinstance(leaf, Tensor) and leaf.dim()), 0)
            progress.add_samples(size * trainer.world_size)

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

    def _get_last_step(self) -> tuple[SharedSnapshot, bytes]:
        """Return the snapshots of the last step. Raises RecoveryError if they do not describe the trainer."""
        if self._last_step is None:
            raise RecoveryError(f"the state of the last step could not be copied ({self._capture_error[:300]})")
        if self._schedulers != snapshot.list_schedulers(self._trainer):
            raise RecoveryError("a learning rate scheduler has been replaced since the last optimizer step")
        return self._last_step

    # Resuming

    def _restore_modules(self, restore: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Load the checkpoint and the callbacks when Lightning would, because later hooks may depend on them."""
        if self._point is None:  # The state has been arriving while the `setup` hooks ran.
            self._point = resume.unpack_resume_point(self._session.restorer.load_state())
        point = self._point
        snapshot.restore_checkpoint_fields(self._trainer, point.own)
        with ExitStack() as patches:
            if point.shared.is_from_survivor:
                patches.enter_context(_reject_on_error())
            if point.memory is not None:
                checkpoint = resume.unpack_objects(point.memory)["checkpoint"]
                _hook(patches, self._trainer.strategy, "load_checkpoint", lambda *_, **__: checkpoint)
                # The other set-up hooks must see the initial weights, as they did the first time.
                _hook(patches, self._trainer.strategy, "load_model_state_dict", _skip)
            restore(*args, **kwargs)
        if point.memory is not None:
            self._trainer._checkpoint_connector._ckpt_path = self._ckpt_path
        snapshot.restore_callbacks(self._trainer, point.shared, point.own)
        if point.own.data is not None:
            self._data.load_datamodule(point.own.data)

    def _restore_datamodule(self, restore: Callable[[], None]) -> None:
        if self._point is not None and self._point.is_end:  # Within an epoch, `DataTracker` does this.
            restore()

    def _repeat_batch(self, run: Callable[[], Any], point: ResumePoint) -> Any:
        """Compute the last batch of the restored step without an update, and put the state of that step in place."""
        trainer = self._trainer
        outputs = {}
        if not trainer.strategy.handles_gradient_accumulation:  # DeepSpeed counts the batches itself.
            # A loss that the script prints here would not be that of any step.
            with patch_attribute(trainer.strategy, "optimizer_step", _run_closure), redirect_stdout(io.StringIO()):
                outputs = run()
        is_last_batch = trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
        self._load_tensors(point)
        if self._has_gradients:
            for name, parameter in self._model.named_parameters():
                parameter.grad = point.gradients[name].to(parameter.device) if name in point.gradients else None
        snapshot.restore(trainer, point.shared, point.own, self._session.checks)
        self._point = None
        self._set_last_step(replace(point.shared, callbacks={}, is_from_survivor=False), point.rank_bytes)
        self._finish_resume()
        snapshot.check_schedule(trainer, point.shared, self._session.checks)
        point.shared.callbacks.clear()  # They may be as large as the model, and `point` lives as long as `fit`.
        trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = is_last_batch
        self._data.finish_resume()
        self._start_validation_workers()
        recomputed = ", ".join(str(name) for name in outputs if name not in point.own.outputs)
        if recomputed and support.has_script_hook(self._package, trainer, "on_train_batch_end"):
            self._session.checks.add_unchecked(
                f"the outputs of one training_step that were computed again ({recomputed})"
            )
        return outputs | point.own.outputs

    def _load_tensors(self, point: ResumePoint) -> None:
        """Load the weights and the optimizers, which hooks and the repeated batch may have changed."""
        trainer = self._trainer
        if point.memory is None:
            trainer._checkpoint_connector.restore(str(point.file), **self._options)
            return
        with convert_to_recovery_error("the state in memory cannot be loaded"), ExitStack() as patches:
            objects = resume.unpack_objects(point.memory)
            checkpoint = objects["checkpoint"]
            _hook(patches, trainer.strategy, "load_checkpoint", lambda *_, **__: checkpoint)
            trainer._checkpoint_connector.restore(_MEMORY_PATH, **self._options)
            load_weights(self._model, objects["weights"])

    def _finish_resume(self) -> None:
        self._session.restorer.confirm_restore()
        self._trainer._checkpoint_connector._ckpt_path = self._ckpt_path  # This is what `trainer.ckpt_path` returns.

    def _start_validation_workers(self) -> None:
        """Start the persistent workers that an earlier validation had started, which draws a random number."""
        loop = self._trainer.fit_loop.epoch_loop.val_loop
        if loop._has_run and loop._combined_loader is not None:
            rng = capture_rng()
            for loader in loop._combined_loader.flattened:
                if getattr(loader, "persistent_workers", False) and getattr(loader, LOADER_ITERATOR, None) is None:
                    iter(loader)
            restore_rng(rng)

    def _is_name_taken(self, callback: Any, file_exists: Callable[[str, Any], bool], path: str, trainer: Any) -> bool:
        """Ignore the files of saves that are being repeated, which would otherwise get names such as last-v1.ckpt."""
        is_listed = files.to_local_path(path) is not None and Path(path).parent == Path(callback.dirpath)
        return file_exists(path, trainer) and (path in self._files or not is_listed)

    # Checkpoints

    def _save(self, *, is_finished: bool = False) -> None:
        """Save the step that has just ended, or the result. Collective."""
        trainer = self._trainer
        self._is_save_due = False
        self._saved_step = self._session.steps.step
        with self._session.saver.save(self._session.steps.step, is_finished=is_finished) as directory:
            if directory is None:
                return
            path = directory / resume.CHECKPOINT_FILE
            if support.is_replicated(self._package, trainer.strategy):
                checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
                if trainer.is_global_zero:  # The script's CheckpointIO may write elsewhere, or in the background.
                    with path.open("wb") as file:
                        torch.save(checkpoint, file)
            else:
                with self._session.saver.catch_collective_errors(directory):
                    type(trainer).save_checkpoint(trainer, path, False)
            shared = snapshot.capture_shared(trainer, self._files)
            own = snapshot.start_rank_capture(self._package, trainer, {})(None) if is_finished else self._capture_rank()
            self._write_snapshots(directory, path.name, shared, own)

    def _save_script_checkpoint(
        self, save: Callable[..., None], filepath: Any, weights_only: bool | None = None, *args: Any, **kwargs: Any
    ) -> None:
        """Save for the script, and let its file become a verified checkpoint of the last step. Collective."""
        session = self._session
        path = files.to_local_path(filepath)
        is_new = session.checkpoints.is_enabled and not weights_only and session.steps.step != self._saved_step
        is_plain = type(self._trainer.strategy.checkpoint_io) is self._package.plugins.io.TorchCheckpointIO
        # Beside buddy copies, a checkpoint is saved together with a copy, so that it is never the newer one.
        is_at_step = self._adopts_saves and self._is_after_step and not session.copies_shards
        can_adopt = is_new and is_at_step and not session.find_lost_state()
        last_step = self._try_capture(self._get_last_step) if can_adopt else None
        if is_new and is_plain and path is not None and not session.group.all_reduce_max([last_step is None])[0]:
            self._saved_step = session.steps.step
            with session.saver.save(session.steps.step, source=path, at_sync_point=True) as directory:
                save(filepath, weights_only, *args, **kwargs)
                if directory is not None:
                    with session.saver.catch_write_errors():
                        assert last_step is not None
                        self._write_snapshots(directory, path.name, *last_step)
        else:
            self._is_save_due |= is_new  # The file does not fit a snapshot, so the next step gets a checkpoint.
            save(filepath, weights_only, *args, **kwargs)
        self._files |= {os.fspath(filepath)}

    def _write_snapshots(self, directory: Path, name: str, shared: SharedSnapshot, own: bytes) -> None:
        gradients = read_gradients(self._model) if self._has_gradients else {}
        resume.write_snapshots(directory, self._trainer.global_rank, name, shared, own, gradients)


@contextmanager
def _reject_on_error() -> Iterator[None]:
    """Reject a survivor's state that does not load, as when a hook adds its state only on rank zero."""
    try:
        with convert_to_recovery_error("the state that a survivor has saved cannot be loaded"):
            yield
    except RecoveryError as error:
        raise StateMismatchError(str(error)) from error


def _hook(patches: ExitStack, owner: Any, name: str, hook: Callable[..., Any]) -> None:
    """Replace a method of an object with `hook`, which gets the original as its first argument."""
    patches.enter_context(patch_attribute(owner, name, partial(hook, getattr(owner, name))))


def _load_on_cpu(patches: ExitStack, plugin: Any) -> None:
    """Replace Lightning's default `map_location`, a function, with which torch cannot load a tensor subclass."""
    plugin = getattr(plugin, "checkpoint_io", None) or plugin  # `AsyncCheckpointIO` wraps another plugin.
    if getattr(plugin.load_checkpoint, "__qualname__", "") == "TorchCheckpointIO.load_checkpoint":
        patches.enter_context(
            patch_attribute(plugin, "load_checkpoint", partial(plugin.load_checkpoint, map_location="cpu"))
        )


def _run_closure(optimizer: Any, closure: Callable[[], Any], *_: Any, **__: Any) -> Any:
    setattr(optimizer, HAS_STEPPED, True)  # Otherwise a scheduler warns that it steps before the optimizer.
    return closure()


def _skip(*_: Any, **__: Any) -> None:
    pass
