"""Captures and restores everything but the weights and the optimizer's tensors, right after an optimizer step.

Lightning's own checkpoint is not enough to continue with the same bits. It has no random state, no running metrics,
and only rank zero's view of the callbacks. Callback state may hold any object, so these parts are pickled, as
Lightning's checkpoints and broadcasts are.
"""

from __future__ import annotations

import copy
import io
import pickle
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from typing_extensions import override

from disttrain_runtime.integrations.lightning.data import BatchPosition
from disttrain_runtime.recovery.rank_state import (
    MAX_BUFFER_BYTES,
    ModuleBuffers,
    capture_rng,
    from_bytes,
    restore_rng,
    to_bytes,
)

_UNSAVED_CHECKPOINT_FIELDS = (
    "dirpath", "current_score", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation",
)  # fmt: skip
"""What `ModelCheckpoint.load_state_dict` leaves out. By default `dirpath` changes with each process of rank zero."""
_RESULT_FIELDS = ("value", "cumulated_batch_size", "_forward_cache")
_MODULE = "LightningModule"

Counters = list[tuple[dict[str, int], dict[str, int]]]


@dataclass(kw_only=True)
class SharedSnapshot:
    """The part that is equal on all ranks.

    Attributes:
        counters: The total and the current values of each of the loops' progress trackers.
        flags: Other attributes of the loops and the trainer, in the order of `SnapshotTaker._list_flags`.
        batch_index: The index of the step's last batch in its epoch.
        num_batches: The length of the epoch on one rank, which may be infinite.
        param_groups: The hyperparameters of each optimizer.
        callbacks: The state of the callbacks that hold large tensors.
        modes: Whether each module is in training mode, and whether each parameter requires a gradient.
        weights: The weights that change outside the optimizer step.
        files: The files in the directories of the `ModelCheckpoint` callbacks.
    """

    step: int
    counters: Counters
    flags: list[Any]
    batch_index: int
    num_batches: float
    param_groups: list[list[dict[str, Any]]]
    schedulers: list[dict[str, Any]]
    precision: dict[str, Any]
    callbacks: dict[str, Any]
    modes: tuple[list[bool], list[bool]]
    weights: dict[str, Tensor] = field(default_factory=dict)
    files: frozenset[str] = frozenset()


@dataclass(kw_only=True)
class RankSnapshot:
    """The part that may differ between ranks.

    Attributes:
        data: The position of the step's last batch, or None at the end of training.
        attributes: The numbers that the module and each callback keep in attributes and have changed.
        results: The running values of what `training_step` has logged.
        metrics: The running values of the torchmetrics objects.
    """

    rng: bytes
    buffers: bytes
    data: BatchPosition | None
    callbacks: dict[str, Any]
    attributes: dict[str, dict[str, Any]]
    results: dict[str, dict[str, Any]]
    metrics: list[dict[str, Any]]
    callback_metrics: dict[str, Any]


class SnapshotTaker:
    """Captures and restores the snapshots of a trainer whose model is set up."""

    def __init__(self, package: ModuleType, trainer: Any, initial_numbers: dict[str, dict[str, Any]]) -> None:
        """`initial_numbers` is what `read_numbers` returned before training."""
        from torchmetrics import Metric

        self._package, self._trainer, self._initial_numbers = package, trainer, initial_numbers
        model = trainer.lightning_module
        self._modules, self._parameters = list(model.modules()), list(model.parameters())
        self._metrics = [module for module in self._modules if isinstance(module, Metric)]
        self._buffers = ModuleBuffers(model)

    def capture_shared(self) -> SharedSnapshot:
        """Return copies of the state that is equal on all ranks."""
        trainer = self._trainer
        groups = [[{k: v for k, v in g.items() if k != "params"} for g in o.param_groups] for o in trainer.optimizers]
        return SharedSnapshot(
            step=trainer.global_step,
            counters=read_counters(trainer),
            flags=[getattr(owner, name) for owner, name in self._list_flags()],
            batch_index=trainer.fit_loop.batch_idx,
            num_batches=trainer.num_training_batches,
            param_groups=copy.deepcopy(groups),
            schedulers=[copy.deepcopy(config.scheduler.state_dict()) for config in trainer.lr_scheduler_configs],
            precision=copy.deepcopy(trainer.precision_plugin.state_dict()),
            callbacks=copy.deepcopy(self._read_callbacks(large=True)),
            modes=([m.training for m in self._modules], [p.requires_grad for p in self._parameters]),
        )

    def capture_rank(self, data: BatchPosition | None) -> bytes:
        """Return this rank's own state, for `decode_rank_snapshot`."""
        trainer, attributes = self._trainer, {}
        for key, numbers in read_numbers(self._package, trainer).items():
            initial = self._initial_numbers.get(key, {})
            attributes[key] = {name: value for name, value in numbers.items() if initial.get(name) != value}
        for callback in list_model_checkpoints(self._package, trainer):
            fields = {name: vars(callback)[name] for name in _UNSAVED_CHECKPOINT_FIELDS if name in vars(callback)}
            attributes.setdefault(callback.state_key, {}).update(fields)
        snapshot = RankSnapshot(
            rng=capture_rng(),
            buffers=self._buffers.capture(),
            data=data,
            callbacks=self._read_callbacks(large=False),
            attributes=attributes,
            results={
                key: {name: vars(result)[name] for name in _RESULT_FIELDS if name in vars(result)}
                for key, result in trainer.fit_loop.epoch_loop._results.items()
                if result.is_tensor
            },
            metrics=[_read_metric(metric) for metric in self._metrics],
            callback_metrics=trainer._logger_connector._callback_metrics,
        )
        file = io.BytesIO()
        _TensorPickler(file, pickle.HIGHEST_PROTOCOL).dump(snapshot)
        return file.getvalue()

    def restore(self, shared: SharedSnapshot, own: RankSnapshot) -> None:
        """Put both parts in place. The weights and the optimizers must already be loaded."""
        self._restore_shared(shared)
        self._restore_rank(shared, own)

    def _restore_shared(self, shared: SharedSnapshot) -> None:
        trainer = self._trainer
        write_counters(trainer, shared.counters)
        for (owner, name), value in zip(self._list_flags(), shared.flags, strict=True):
            setattr(owner, name, value)
        restore_param_groups(trainer, shared)
        for config, state in zip(trainer.lr_scheduler_configs, shared.schedulers, strict=False):
            config.scheduler.load_state_dict(copy.deepcopy(state))
        if shared.precision:
            trainer.precision_plugin.load_state_dict(copy.deepcopy(shared.precision))
        for module, is_training in zip(self._modules, shared.modes[0], strict=False):
            module.training = is_training
        for parameter, requires_grad in zip(self._parameters, shared.modes[1], strict=False):
            if parameter.requires_grad != requires_grad:
                parameter.requires_grad_(requires_grad)

    def _restore_rank(self, shared: SharedSnapshot, own: RankSnapshot) -> None:
        trainer = self._trainer
        for key, changed in own.attributes.items():  # In a survivor they may have been like this from the start.
            initial = self._initial_numbers.get(key, {})
            self._initial_numbers[key] = {name: value for name, value in initial.items() if name not in changed}
        write_attributes(trainer, self._initial_numbers)
        write_attributes(trainer, own.attributes)
        restore_callbacks(self._package, trainer, shared, own)
        for key, result in trainer.fit_loop.epoch_loop._results.items():
            vars(result).update(own.results.get(key, {}))
        for metric, values in zip(self._metrics, own.metrics, strict=False):
            for name, value in values.items():
                setattr(metric, name, value)
        trainer._logger_connector._callback_metrics = dict(own.callback_metrics)
        self._buffers.restore(own.buffers)
        if own.rng:
            restore_rng(own.rng)

    def reset_metrics(self) -> None:
        """Drop the running values of an interrupted epoch or validation."""
        for metric in self._metrics:
            metric.reset()

    def _read_callbacks(self, *, large: bool) -> dict[str, Any]:
        states = ((callback, callback.state_dict()) for callback in self._trainer.callbacks)
        return {callback.state_key: state for callback, state in states if state and _is_large(state) == large}

    def _list_flags(self) -> list[tuple[Any, str]]:
        fit_loop = self._trainer.fit_loop
        epoch_loop, val_loop = fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop
        return [
            (self._trainer, "should_stop"), (self._trainer, "accumulate_grad_batches"), (fit_loop, "_restarting"),
            (fit_loop, "_last_train_dl_reload_epoch"), (epoch_loop, "_batches_that_stepped"),
            (epoch_loop.batch_progress, "is_last_batch"), (val_loop, "_has_run"),
            (val_loop, "_last_val_dl_reload_epoch"),
        ]  # fmt: skip


def decode_rank_snapshot(data: bytes) -> RankSnapshot:
    """Invert `SnapshotTaker.capture_rank`."""
    snapshot: RankSnapshot = pickle.loads(data)  # noqa: S301 - from a rank of this job, like Lightning's broadcasts
    return snapshot


def list_model_checkpoints(package: ModuleType, trainer: Any) -> list[Any]:
    """Return the trainer's `ModelCheckpoint` callbacks."""
    return [callback for callback in trainer.callbacks if isinstance(callback, package.callbacks.ModelCheckpoint)]


def restore_checkpoint_directories(package: ModuleType, trainer: Any, own: RankSnapshot) -> None:
    """Keep each `ModelCheckpoint` in its directory. In another one it would forget the best checkpoints."""
    for callback in list_model_checkpoints(package, trainer):
        callback.dirpath = own.attributes.get(callback.state_key, {}).get("dirpath", callback.dirpath)


def restore_callbacks(package: ModuleType, trainer: Any, shared: SharedSnapshot, own: RankSnapshot) -> None:
    """Load the state of each callback."""
    restore_checkpoint_directories(package, trainer, own)
    for callback in trainer.callbacks:
        if state := own.callbacks.get(callback.state_key) or shared.callbacks.get(callback.state_key):
            callback.load_state_dict(copy.deepcopy(state))


def restore_param_groups(trainer: Any, shared: SharedSnapshot) -> None:
    """Set the hyperparameters of the optimizers."""
    for optimizer, groups in zip(trainer.optimizers, shared.param_groups, strict=False):
        for group, values in zip(optimizer.param_groups, groups, strict=False):
            group.update(copy.deepcopy(values))


def read_counters(trainer: Any) -> Counters:
    """Return copies of the progress counters."""
    return [(dict(vars(tracker.total)), dict(vars(tracker.current))) for tracker in _list_trackers(trainer)]


def write_counters(trainer: Any, counters: Counters) -> None:
    """Set the progress counters, without the side effects of Lightning's own restart."""
    for tracker, (total, current) in zip(_list_trackers(trainer), counters, strict=True):
        vars(tracker.total).update(total)
        vars(tracker.current).update(current)


def rewind_counters(trainer: Any) -> None:
    """Move the counters from the end of an optimizer step to the start of its epoch, with that step still to come."""
    epoch, batch, step, manual_step, *_ = _list_trackers(trainer)
    for counter in (epoch.total, epoch.current, batch.total):
        counter.ready, counter.started = counter.ready - 1, counter.started - 1
    for counter in (step.total, manual_step.total):
        counter.ready = counter.completed = max(counter.completed - 1, 0)


def read_numbers(package: ModuleType, trainer: Any) -> dict[str, dict[str, Any]]:
    """Return the numbers in the attributes of the module and of the script's own callbacks, such as step counters."""
    return {
        key: {name: value for name, value in vars(owner).items() if isinstance(value, int | float)}
        for key, owner in _list_owners(trainer).items()
        if not type(owner).__module__.startswith(f"{package.__name__}.callbacks")
    }


def write_attributes(trainer: Any, attributes: dict[str, dict[str, Any]]) -> None:
    """Set attributes of the module and of the callbacks, which are named as in `read_numbers`."""
    for key, owner in _list_owners(trainer).items():
        vars(owner).update(attributes.get(key, {}))


def _list_owners(trainer: Any) -> dict[str, Any]:
    return {_MODULE: trainer.lightning_module, **{callback.state_key: callback for callback in trainer.callbacks}}


def _list_trackers(trainer: Any) -> list[Any]:
    loop = trainer.fit_loop.epoch_loop
    optimizer = loop.automatic_optimization.optim_progress.optimizer
    return [
        trainer.fit_loop.epoch_progress, loop.batch_progress, optimizer.step,
        loop.manual_optimization.optim_step_progress, optimizer.zero_grad, loop.scheduler_progress,
        loop.val_loop.batch_progress,
    ]  # fmt: skip


def _read_metric(metric: Any) -> dict[str, Any]:
    """Return the state of a metric, unless it is large or collects all predictions in a list."""
    values = {name: getattr(metric, name) for name in metric._defaults}
    if not all(isinstance(value, Tensor) for value in values.values()) or _is_large(values):
        return {}
    return {**values, "_update_count": metric._update_count}


def _is_large(state: Any) -> bool:
    leaves = tree_leaves(state)
    return sum(leaf.nbytes for leaf in leaves if isinstance(leaf, Tensor)) > MAX_BUFFER_BYTES or any(
        isinstance(leaf, torch.nn.Module) for leaf in leaves
    )


class _TensorPickler(pickle.Pickler):
    """Pickles small tensors as plain bytes, which is ten times as fast and names no particular GPU."""

    @override
    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is not Tensor or obj.layout != torch.strided:
            return NotImplemented
        return _rebuild_tensor, (to_bytes(obj), obj.dtype, tuple(obj.shape), obj.device.type)


def _rebuild_tensor(data: bytes, dtype: torch.dtype, shape: tuple[int, ...], device: str) -> Tensor:
    return (from_bytes(data).view(dtype) if data else torch.empty(0, dtype=dtype)).view(shape).to(device)
