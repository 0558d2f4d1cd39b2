"""Runs one call of `Trainer.fit` in a `TrainingSession`.

Training continues from the moment right after an optimizer step. Lightning cannot resume there, and its own restart
logic repeats or skips batches, validations and scheduler steps. So all ranks run `fit` again as if for the first time,
with the counters set to the start of the epoch and the data moved to the last batch of that step. They compute that
batch without an update, and then put the saved state in place. Lightning's loops go on from there by themselves.

The repeated batch also recreates what exists only after a step: logged metrics, and DDP's final gradient buckets, on
which the order of summation depends. The session undoes what the batch does to the module and the callbacks.
"""

from __future__ import annotations

import copy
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
from torch.nn.parallel import DistributedDataParallel

from disttrain_runtime.errors import PeerGoneError, RecoveryError, StateMismatchError
from disttrain_runtime.integrations.lightning import files, resume, snapshot, support
from disttrain_runtime.integrations.lightning.data import DataTracker
from disttrain_runtime.integrations.lightning.gradients import LeftoverGradients, read_gradients, sum_gradients
from disttrain_runtime.integrations.lightning.resume import ResumePoint
from disttrain_runtime.integrations.lightning.roots import InitialObjects, find_state_roots
from disttrain_runtime.integrations.lightning.snapshot import SharedSnapshot
from disttrain_runtime.rank.features import guard, switch_off
from disttrain_runtime.recovery.rank_state import capture_rng, export_weights, load_weights, restore_rng
from disttrain_runtime.recovery.session import (
    Start,
    TrainingSession,
    connect_for_training,
    convert_to_recovery_error,
)
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat.data import LOADER_ITERATOR
from disttrain_runtime.torch_compat.ddp import impose_bucket_layout, release_ddp, reuse_ddp
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED
from disttrain_runtime.torch_compat.pytree import tree_leaves
from disttrain_runtime.torch_compat.scaler import reset_scaler_step

FEATURE = "the Lightning integration"
_MAX_RANK_BYTES = 8 * 1024 * 1024
"""The most that a rank sends to the others in every step. The usual size is 30 KB."""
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
    limitation = support.find_in_process_obstacle(package, trainer)
    session = TrainingSession(support.NAME, identity, limitation, device=trainer.strategy.root_device)
    session.checks_data_position = True
    if not support.is_replicated(package, trainer.strategy):
        session.disable_snapshots(support.find_snapshot_obstacle(package, trainer))
    named = files.to_local_path(ckpt_path)
    client = FitCall(package, trainer, session, initial, run, ckpt_path, options)
    session.write_without_group = client.write_without_group
    session.checkpoints.script_limit = files.count_kept_checkpoints(trainer.checkpoint_callbacks)
    session.checkpoints.adapts_interval = isinstance(trainer.strategy, package.strategies.DeepSpeedStrategy)
    if named is not None and trainer.is_global_zero and files.is_torn_last_checkpoint(named):
        session.add_note(f"{named} was skipped, because it is incomplete")
        named = None
    return session.run(client, named, files.read_global_step)


class FitCall:
    """The client of the session, which lives through all process groups of the call."""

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
        self._run = run
        self._ckpt_path = ckpt_path
        self._options = options
        self._model = trainer.lightning_module
        self._data = DataTracker(package, trainer, session)
        self._attempt: FitAttempt | None = None
        self._kept: ResumePoint | None = None
        """The state of this rank from a failure until an attempt has loaded it."""
        self._released_ddp: DistributedDataParallel | None = None
        self._initial = initial
        self._initial_rng = capture_rng()
        self._initial_counters = snapshot.read_counters(trainer)

    def train(self, start: Start) -> Any:
        """Run `fit` from `start` in the current process group."""
        if self._attempt is not None:
            self._reset_trainer()
        point = self._find_resume_point(start)
        options = self._options
        ckpt_path = self._ckpt_path
        if point is not None:
            ckpt_path = point.file
            options = {**options, "weights_only": False} if "weights_only" in options else options
        elif start.checkpoint is not None and (start.checkpoint.path or files.to_local_path(ckpt_path)):
            ckpt_path = start.checkpoint.path
        is_finished = start.checkpoint is not None and start.checkpoint.is_finished
        self._attempt = FitAttempt(
            self._package, self._trainer, self._session, self._data, point, options, is_finished=is_finished
        )
        with ExitStack() as patches:
            self._attempt.attach(patches, on_start=self._track_state, on_resume=self._finish_resume)
            if start.checkpoint is None:
                _hook(patches, self._trainer.strategy, "_setup_model", self._wrap_model)
            return self._run(ckpt_path and str(ckpt_path), **options)

    def _wrap_model(self, wrap: Callable[[Any], DistributedDataParallel], model: Any) -> DistributedDataParallel:
        """Wrap the module for the new group. A survivor keeps its wrapper, because the script may refer to it."""
        with impose_bucket_layout(None, skip_broadcast=True):
            ddp = wrap(model)
        return ddp if self._released_ddp is None else reuse_ddp(self._released_ddp, ddp)

    def _track_state(self, captures_each_step: bool) -> None:
        numbers = {"the numbers from the set-up hooks": self._initial.find_assigned_numbers()}
        roots = find_state_roots(self._package, self._trainer, **numbers)
        self._session.track_state(roots, captures_each_step=captures_each_step)

    def _find_resume_point(self, start: Start) -> ResumePoint | None:
        group = self._session.group
        if start.checkpoint is not None:
            path = start.checkpoint.path
            world_size = start.checkpoint.world_size
            return resume.read_resume_point(path, group.rank, world_size) if path and world_size else None
        if not start.local:
            raise RecoveryError("the state of a rank's callbacks and data loaders could not be copied to the others")
        # A replacement's set-up hooks must see the initial weights, so the received ones wait in host memory.
        own = {"tensors": self._kept.tensors} if self._kept is not None else {}
        state = self._session.transfer_state(own.copy if start.is_behind else self._get_state)
        if state is not None:
            with convert_to_recovery_error("the state of the survivors cannot be read"):
                self._kept = ResumePoint(
                    shared=resume.decode_shared(state["shared"]),
                    own=snapshot.decode_rank_snapshot(start.local),
                    rank_bytes=start.local,
                    world_size=group.world_size,
                    tensors=state["tensors"],
                )
        restore_rng(self._initial_rng)  # Hooks such as `setup` may split the data at random.
        return self._kept

    def _finish_resume(self) -> None:
        self._session.confirm_restore()
        self._kept = None
        self._trainer._checkpoint_connector._ckpt_path = self._ckpt_path  # This is what `trainer.ckpt_path` returns.

    def _get_state(self) -> Mapping[str, Any]:
        """Return the state that `release_group` has kept."""
        assert self._kept is not None
        with convert_to_recovery_error("the state of the schedulers and callbacks cannot be sent"):
            return {"shared": resume.encode_shared(self._kept.shared), "tensors": self._kept.tensors}

    def write_without_group(self, directory: Path, _: Mapping[str, Any], rank_bytes: Sequence[bytes]) -> None:
        """Write the files of all ranks from the state that `release_group` has kept."""
        point = self._kept
        assert point is not None and point.tensors is not None
        if not all(rank_bytes):
            raise RecoveryError(f"the state of rank {rank_bytes.index(b'')} could not be copied")
        ranks = [snapshot.decode_rank_snapshot(own) for own in rank_bytes]
        if len({own.gradient_sum for own in ranks}) > 1:
            raise RecoveryError("each rank had gradients of its own that no optimizer had used yet")
        shared = point.shared
        load_weights(self._model, point.tensors["weights"])
        snapshot.write_counters(self._trainer, shared.counters)
        checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(False)
        checkpoint.update(
            optimizer_states=resume.build_optimizer_states(point),
            lr_schedulers=shared.schedulers,
            callbacks=shared.callbacks | ranks[0].callbacks,
        )
        with (directory / resume.CHECKPOINT_FILE).open("wb") as file:
            torch.save(checkpoint, file)
        shared = replace(shared, callbacks={}, is_from_survivor=True)
        for rank, own in enumerate(rank_bytes):
            resume.write_snapshots(directory, rank, resume.CHECKPOINT_FILE, shared, own, point.gradients)

    def parameters(self) -> Sequence[Tensor]:
        """Return the parameters, unless they are sharded."""
        if not support.is_replicated(self._package, self._trainer.strategy):
            return []
        return list(self._model.parameters())

    def release_group(self) -> None:
        """Keep the state of the last step, and drop the references to the failed group."""
        assert self._attempt is not None
        trainer = self._trainer
        with convert_to_recovery_error("the state of the last step cannot be kept"):
            self._kept = self._kept or self._attempt.keep_last_step()
            if isinstance(trainer.strategy.model, DistributedDataParallel):
                self._released_ddp = trainer.strategy.model
                release_ddp(trainer.strategy.model)
            trainer.strategy.model = self._model
            if trainer.progress_bar_callback is not None:
                trainer.progress_bar_callback.teardown(trainer, self._model, "fit")
            trainer.fit_loop.teardown()
        for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop):
            loop._combined_loader = None
        self._attempt.release()

    def _reset_trainer(self) -> None:
        """Put the trainer, the module and the callbacks back to where they were before `fit`."""
        trainer = self._trainer
        fit_loop = trainer.fit_loop
        for loop in (fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
            loop._results.clear()
            loop._restarting = False
        trainer.training = True
        trainer.should_stop = False
        self._model._current_fx_name = None
        self._model._metric_attributes = None  # It has the IDs of metrics that the hooks may create again.
        snapshot.write_counters(trainer, self._initial_counters)
        self._initial.restore()
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None and scaler.is_enabled():
            reset_scaler_step(scaler)  # An overflow in the dropped gradients would lower this rank's scale.


class FitAttempt:
    """The hooks into Lightning for one process group. Each takes the method that it replaces as its first argument."""

    _on_start: Callable[[bool], None]
    _on_resume: Callable[[], None]

    def __init__(
        self,
        package: ModuleType,
        trainer: Any,
        session: TrainingSession,
        data: DataTracker,
        point: ResumePoint | None,
        options: Mapping[str, Any],
        *,
        is_finished: bool,
    ) -> None:
        self._package = package
        self._trainer = trainer
        self._session = session
        self._options = options
        self._model = trainer.lightning_module
        self._is_finished = is_finished
        self._point = point
        """Where to resume, until that is done."""
        self._data = data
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
        self._torch_rng = torch.empty(0)
        self._capture_error = ""
        self._is_updating = False
        self._files: frozenset[str] = frozenset()
        self._saved_step = session.step
        self._is_training = self._is_first_step_of_epoch = self._is_after_step = self._is_save_due = False

    def attach(self, patches: ExitStack, on_start: Callable[[bool], None], on_resume: Callable[[], None]) -> None:
        """Install the hooks until `patches` is closed.

        Args:
            patches: Undoes the changes.
            on_start: Called after the set-up hooks, with whether the script's saves need the state of each step.
            on_resume: Called when the weights and the optimizers have been loaded.
        """
        trainer = self._trainer
        self._on_start = on_start
        self._on_resume = on_resume
        is_resuming = self._point is not None and not self._point.is_end
        patches.enter_context(self._data.attach(is_resuming=is_resuming or self._is_finished))
        _hook(patches, trainer, "_run_stage", self._run_stage)
        # Lightning's handler communicates at whatever point the signal arrives, which can hang.
        _hook(patches, trainer._signal_connector, "register_signal_handlers", _skip)
        if self._point is not None:
            _hook(patches, trainer._checkpoint_connector, "_restore_modules_and_callbacks", self._restore_modules)
            _hook(patches, trainer._checkpoint_connector, "restore_loops", _skip)
            _hook(patches, trainer._checkpoint_connector, "restore_datamodule", self._restore_datamodule)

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
        session.step = trainer.global_step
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
        self._report_limits()
        is_plain = support.is_replicated(package, trainer.strategy) and not support.find_checkpoint_dependency(
            package, trainer
        )
        self._adopts_saves = session.checkpoints.is_enabled and is_plain
        self._on_start(self._adopts_saves)
        if point is None:
            session.confirm_restore()
        elif point.tensors is not None:  # Until now, a replacement had the weights that the hooks saw the first time.
            load_weights(self._model, point.tensors["weights"])
        elif point.is_end:
            if support.has_script_hook(package, trainer, "on_fit_start", "on_train_start"):
                self._load_tensors(point)
            if self._is_finished:
                snapshot.restore(trainer, point.shared, point.own, session.checks)
            self._on_resume()

    def _report_limits(self) -> None:
        """Report what only the set-up hooks reveal, because they may add callbacks and communication hooks."""
        trainer = self._trainer
        session = self._session
        if obstacle := support.find_in_process_obstacle(self._package, trainer):
            session.limit(obstacle)
        if self._is_finished:
            return
        if any(hasattr(optimizer, "consolidate_state_dict") for optimizer in trainer.optimizers):
            session.checks.add_unchecked("the sharded optimizer state")

    # Steps

    def _start_epoch(self, on_run_start: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        session = self._session
        self._is_first_step_of_epoch = self._is_training = True
        if self._model.automatic_optimization or trainer.max_steps > 0:  # Otherwise a batch may have any number.
            total = trainer.estimated_stepping_batches if self._model.automatic_optimization else trainer.max_steps
            session.total_steps = int(total) if 0 < total < math.inf else None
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
        if point.world_size == trainer.world_size and point.file is None:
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
            session.step = trainer.global_step - 1  # With manual optimization a batch can have several steps.
            self._exchange()
        self._keep_snapshot()
        session.check_comm_hooks(trainer.strategy.model)
        session.end_step(trainer.global_step, {})
        self._is_after_step = True
        self._update_status()
        flags = session.run_sync_point()
        if flags.save or flags.stop or self._is_save_due:
            self._save()
        if flags.stop:
            session.stop()
        return outputs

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
        if self._session.keeps_snapshots and self._model.automatic_optimization:
            self._exchange()
            return
        self._session.begin_early_update()  # With manual optimization, the rest of the batch changes the rank's state.
        if self._has_gradients and self._session.keeps_snapshots:
            self._gradients.before_update()

    @property
    def _takes_snapshots(self) -> bool:
        return self._session.keeps_snapshots or self._adopts_saves

    def _capture_rank(self) -> bytes:
        return self._start_rank_capture()()

    def _start_rank_capture(self) -> Callable[[], bytes]:
        total = sum_gradients(self._model) if self._has_gradients and self._session.keeps_snapshots else 0.0
        encode = snapshot.start_rank_capture(self._package, self._trainer, self._outputs, total)
        return lambda: encode(self._data.capture())

    def _exchange(self) -> None:
        """Give the other ranks this rank's state. Collective."""
        read = self._try_capture(self._start_rank_capture) if self._takes_snapshots else None
        self._rank_bytes = self._session.before_update(partial(self._finish_rank_capture, read or bytes))

    def _finish_rank_capture(self, read: Callable[[], bytes]) -> bytes:
        session = self._session
        rank_bytes: bytes = self._try_capture(read) or b""
        if session.keeps_snapshots and self._is_first_step_of_epoch:
            sizes = session.group.all_gather_int(len(rank_bytes))
            if not min(sizes) or max(sizes) > _MAX_RANK_BYTES:
                cause = self._capture_error or "it is too large, or fails on another rank"
                session.disable_snapshots(f"the state of a rank cannot be copied in each step ({cause})")
        self._torch_rng = torch.get_rng_state()
        self._is_first_step_of_epoch = False
        return rank_bytes

    def _keep_snapshot(self) -> None:
        self._last_step = None
        if not self._takes_snapshots:
            return
        if not torch.equal(self._torch_rng, torch.get_rng_state()):
            self._session.disable_snapshots("the optimizer draws random numbers")
            self._rank_bytes = self._try_capture(self._capture_rank)
        shared = self._try_capture(lambda: snapshot.capture_shared(self._trainer, self._files))
        if shared is not None and self._rank_bytes:
            self._set_last_step(shared, self._rank_bytes)

    def _set_last_step(self, shared: SharedSnapshot, rank_bytes: bytes) -> None:
        self._last_step = (shared, rank_bytes)
        self._schedulers = snapshot.list_schedulers(self._trainer)
        if self._has_gradients and self._session.keeps_snapshots:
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
        progress = self._session.progress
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
            session.epoch = trainer.current_epoch if self._is_training else max(trainer.current_epoch - 1, 0)
            logged = trainer._logger_connector._callback_metrics.items()
            scalars = ((name, value) for name, value in logged if isinstance(value, Tensor) and value.numel() == 1)
            metrics = {name: value for name, value in scalars if name != "loss"}
            session.progress.read_later(metrics, partial(setattr, session, "metrics"))

    # Keeping the state after a failure

    def keep_last_step(self) -> ResumePoint:
        """Return the state after the last step. The weights are copied, because hooks may change them in `fit`."""
        shared, rank_bytes = self._get_last_step()
        optimizers = [optimizer.state_dict() for optimizer in self._trainer.optimizers]
        for state, groups in zip(optimizers, shared.param_groups, strict=True):
            state["param_groups"] = [group["params"] for group in state["param_groups"][: len(groups)]]
        weights = {name: tensor.to("cpu", copy=True) for name, tensor in export_weights(self._model).items()}
        return ResumePoint(
            shared=replace(shared, callbacks=copy.deepcopy(snapshot.read_callbacks(self._trainer, large=True))),
            own=snapshot.decode_rank_snapshot(rank_bytes),
            rank_bytes=rank_bytes,
            world_size=self._trainer.world_size,
            tensors={"weights": weights, "optimizers": optimizers},
            gradients=self._gradients.read(),
        )

    def _get_last_step(self) -> tuple[SharedSnapshot, bytes]:
        """Return the snapshots of the last step. Raises RecoveryError if they do not describe the trainer."""
        if self._last_step is None:
            raise RecoveryError(f"the state of the last step could not be copied ({self._capture_error[:300]})")
        if self._schedulers != snapshot.list_schedulers(self._trainer):
            raise RecoveryError("a learning rate scheduler has been replaced since the last optimizer step")
        return self._last_step

    def release(self) -> None:
        """Drop the references to the state."""
        self._point = None
        self._last_step = None
        self._outputs = {}

    # Resuming

    def _restore_modules(self, restore: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Load the file and the callbacks when Lightning would, because later hooks may depend on them."""
        point = self._point
        assert point is not None
        snapshot.restore_checkpoint_fields(self._trainer, point.own)
        with _reject_on_error() if point.shared.is_from_survivor else ExitStack():
            restore(*args, **kwargs)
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
        self._on_resume()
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
        if point.tensors is None:
            trainer._checkpoint_connector.restore(str(point.file), **self._options)
            return
        with convert_to_recovery_error("the state of the survivors cannot be loaded"):
            load_weights(self._model, point.tensors["weights"])
            for optimizer, state in zip(trainer.optimizers, resume.build_optimizer_states(point), strict=True):
                optimizer.load_state_dict(state)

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
        self._saved_step = self._session.step
        with self._session.save(is_finished=is_finished) as directory:
            if directory is None:
                return
            path = directory / resume.CHECKPOINT_FILE
            if support.is_replicated(self._package, trainer.strategy):
                checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
                if trainer.is_global_zero:  # The script's CheckpointIO may write elsewhere, or in the background.
                    with path.open("wb") as file:
                        torch.save(checkpoint, file)
            else:
                with self._session.catch_collective_errors(directory):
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
        is_new = session.checkpoints.is_enabled and not weights_only and session.step != self._saved_step
        is_plain = type(self._trainer.strategy.checkpoint_io) is self._package.plugins.io.TorchCheckpointIO
        can_adopt = is_new and self._adopts_saves and self._is_after_step and not session.find_lost_state()
        last_step = self._try_capture(self._get_last_step) if can_adopt else None
        if is_new and is_plain and path is not None and all(session.group.all_gather_int(last_step is not None)):
            self._saved_step = session.step
            with session.save(source=path, at_sync_point=True) as directory:
                save(filepath, weights_only, *args, **kwargs)
                if directory is not None:
                    with session.catch_write_errors():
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
    """Reject a survivor's checkpoint that does not load, as when a hook adds its state only on rank zero."""
    try:
        with convert_to_recovery_error("the checkpoint that a survivor has written cannot be loaded"):
            yield
    except RecoveryError as error:
        raise StateMismatchError(str(error)) from error


def _hook(patches: ExitStack, owner: Any, name: str, hook: Callable[..., Any]) -> None:
    """Replace a method of an object with `hook`, which gets the original as its first argument."""
    patches.enter_context(patch_attribute(owner, name, partial(hook, getattr(owner, name))))


def _run_closure(optimizer: Any, closure: Callable[[], Any], *_: Any, **__: Any) -> Any:
    setattr(optimizer, HAS_STEPPED, True)  # Otherwise a scheduler warns that it steps before the optimizer.
    return closure()


def _skip(*_: Any) -> None:
    pass
