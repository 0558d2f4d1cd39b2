"""Captures and restores the state of Lightning's loops right after an optimizer step.

Lightning's own checkpoint is not enough to continue with the same bits. It has no random state, no running means of
logged values, and only rank zero's view of the callbacks. The `state_dict` of a callback, a scheduler or a data loader
may hold any object, so these parts are pickled, as Lightning's checkpoints and broadcasts are.
"""

from __future__ import annotations

import copy
import io
import pickle
from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.integrations.lightning.data import BatchPosition
from disttrain_runtime.integrations.lightning.resize import SampledBatch
from disttrain_runtime.rank.checks import Deviation, RecoveryChecks
from disttrain_runtime.recovery.state.rank_state import capture_rng, from_bytes, restore_rng, to_bytes
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES
from disttrain_runtime.serialization.digests import SMALL_BYTES, digest_state, find_differences, summarize_names
from disttrain_runtime.torch_compat.pytree import tree_leaves

_UNSAVED_CHECKPOINT_FIELDS = (
    "dirpath", "current_score", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation",
)  # fmt: skip
"""The fields that `ModelCheckpoint.load_state_dict` leaves out.

By default `dirpath` changes with each process of rank zero.
"""
_RESULT_FIELDS = ("value", "cumulated_batch_size", "_forward_cache")

Counters = list[tuple[dict[str, int], dict[str, int]]]


@dataclass(kw_only=True)
class SharedSnapshot:
    """The part that is equal on all ranks.

    Attributes:
        counters: The total and the current values of each of the loops' progress trackers.
        flags: Other attributes of the loops and the trainer, in the order of `_list_flags`.
        batch_index: The index of the step's last batch in its epoch.
        num_batches: The length of the epoch on one rank, which may be infinite.
        param_groups: The hyperparameters of each optimizer.
        files: The files in the directories of the `ModelCheckpoint` callbacks.
        global_batch: The division of the data that another number of ranks can keep, or None if none can.
        batch_obstacle: Why none can.
        updates: The result of `ResizeProof.save`. Checkpoints of 0.6 do not have it.
        hyperparameters: The result of `InitialHyperparameters.save`. They do not have it either.
        accumulation: The script's own value of `accumulate_grad_batches`, or 0 in those checkpoints.
    """

    step: int
    counters: Counters
    flags: list[Any]
    batch_index: int
    num_batches: float
    param_groups: list[list[dict[str, Any]]]
    schedulers: list[dict[str, Any]]
    precision: dict[str, Any]
    files: frozenset[str]
    global_batch: SampledBatch | None = None
    batch_obstacle: str = ""
    updates: str = ""
    hyperparameters: str = ""
    accumulation: int = 0


@dataclass(kw_only=True)
class RankSnapshot:
    """The part that may differ between ranks.

    Attributes:
        data: The position of the step's last batch, or None at the end of training.
        callbacks: The state of the callbacks that hold no large tensors.
        checkpoint_fields: The `_UNSAVED_CHECKPOINT_FIELDS` of each `ModelCheckpoint`.
        results: The running values of the metrics that have been logged during training.
        running_means: The keys of the metrics that are reduced at the end of the epoch.
        outputs: The small values that `training_step` has returned.
    """

    rng: bytes
    data: BatchPosition | None
    callbacks: dict[str, Any]
    checkpoint_fields: dict[str, dict[str, Any]]
    results: dict[str, dict[str, Any]]
    running_means: list[str]
    callback_metrics: dict[str, Any]
    outputs: dict[str, Any]


def capture_shared(trainer: Any, files: frozenset[str]) -> SharedSnapshot:
    """Return copies of the state that is equal on all ranks."""
    groups = [[{k: v for k, v in g.items() if k != "params"} for g in o.param_groups] for o in trainer.optimizers]
    return SharedSnapshot(
        step=trainer.global_step,
        counters=read_counters(trainer),
        flags=[getattr(owner, name) for owner, name in _list_flags(trainer)],
        batch_index=trainer.fit_loop.batch_idx,
        num_batches=trainer.num_training_batches,
        param_groups=copy.deepcopy(groups),
        schedulers=[copy.deepcopy(scheduler.state_dict()) for scheduler in list_schedulers(trainer)],
        precision=copy.deepcopy(trainer.precision_plugin.state_dict()),
        files=files,
    )


def capture_rank(package: ModuleType, trainer: Any, outputs: Mapping[str, Any], data: BatchPosition | None) -> bytes:
    """Return this rank's own state, for `decode_rank_snapshot`."""
    callbacks = {callback.state_key: callback.state_dict() for callback in trainer.callbacks}
    results = {key: result for key, result in trainer.fit_loop.epoch_loop._results.items() if result.is_tensor}
    snapshot = RankSnapshot(
        rng=capture_rng(),
        data=data,
        callbacks={key: state for key, state in callbacks.items() if state and not _is_large(state)},
        checkpoint_fields={
            callback.state_key: _read_fields(callback, _UNSAVED_CHECKPOINT_FIELDS)
            for callback in list_model_checkpoints(package, trainer)
        },
        results={key: _read_fields(result, _RESULT_FIELDS) for key, result in results.items()},
        running_means=[key for key, result in results.items() if result.meta.on_epoch and not result.has_reset],
        callback_metrics=trainer._logger_connector._callback_metrics,
        outputs={name: value for name, value in outputs.items() if _is_plain(value) and not _is_large(value)},
    )
    file = io.BytesIO()
    _TensorPickler(file, pickle.HIGHEST_PROTOCOL).dump(snapshot)
    return file.getvalue()


def restore(trainer: Any, shared: SharedSnapshot, own: RankSnapshot, checks: RecoveryChecks) -> None:
    """Put both parts in place."""
    write_counters(trainer, shared.counters)
    for (owner, name), value in zip(_list_flags(trainer), shared.flags, strict=True):
        setattr(owner, name, value)
    restore_param_groups(trainer, shared)
    for scheduler, state in zip(list_schedulers(trainer), shared.schedulers, strict=False):
        scheduler.load_state_dict(copy.deepcopy(state))
    if shared.precision:
        trainer.precision_plugin.load_state_dict(copy.deepcopy(shared.precision))
    restore_callbacks(trainer, own)
    results = trainer.fit_loop.epoch_loop._results
    for key, result in results.items():
        vars(result).update(own.results.get(key, {}))
    for key in own.running_means:
        if key not in results and own.data is not None:  # The repeated batch has not logged it.
            name = key.partition(".")[2]
            kind = Deviation.REPORTING
            if name in _list_monitored(trainer):
                kind = Deviation.INCOMPLETE
            checks.add_not_restored(f"this epoch's mean of the logged value {name}", kind=kind)
    trainer._logger_connector._callback_metrics = dict(own.callback_metrics)
    if own.rng:
        restore_rng(own.rng)


def _list_monitored(trainer: Any) -> set[str]:
    """Return the logged values on which a scheduler, early stopping or the choice of the best model depends."""
    readers = (*trainer.callbacks, *trainer.lr_scheduler_configs)
    return {str(name).removesuffix("_epoch") for each in readers if (name := getattr(each, "monitor", None))}


def check_schedule(trainer: Any, shared: SharedSnapshot, checks: RecoveryChecks) -> None:
    """Report the hyperparameters and the schedulers that differ from the snapshot. Call this after all loads."""
    recorded, live = (
        digest_state({"param_groups": state.param_groups, "schedulers": state.schedulers})
        for state in (shared, capture_shared(trainer, shared.files))
    )
    if names := find_differences(recorded, live):
        checks.add_not_restored(f"the learning rate schedule ({summarize_names(names)})")


def list_schedulers(trainer: Any) -> list[Any]:
    """Return the learning rate schedulers."""
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def decode_rank_snapshot(data: bytes) -> RankSnapshot:
    """Invert `capture_rank`."""
    snapshot: RankSnapshot = pickle.loads(data)  # noqa: S301 - from a rank of this job, like Lightning's broadcasts
    return snapshot


def list_model_checkpoints(package: ModuleType, trainer: Any) -> list[Any]:
    """Return the trainer's `ModelCheckpoint` callbacks."""
    return [callback for callback in trainer.callbacks if isinstance(callback, package.callbacks.ModelCheckpoint)]


def restore_checkpoint_fields(trainer: Any, own: RankSnapshot) -> None:
    """Keep each `ModelCheckpoint` in its directory. In another one it would forget the best checkpoints."""
    for callback in trainer.checkpoint_callbacks:
        vars(callback).update(own.checkpoint_fields.get(callback.state_key, {}))


def restore_callbacks(trainer: Any, own: RankSnapshot) -> None:
    """Load the state of each callback."""
    restore_checkpoint_fields(trainer, own)
    for callback in trainer.callbacks:
        if state := own.callbacks.get(callback.state_key):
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
        counter.ready = counter.ready - 1
        counter.started = counter.started - 1
    for counter in (step.total, manual_step.total):
        counter.ready = counter.completed = max(counter.completed - 1, 0)


def replace_accumulation(trainer: Any, shared: SharedSnapshot) -> SharedSnapshot:
    """Return the snapshot with the trainer's present gradient accumulation."""
    flags = [
        getattr(owner, name) if name == "accumulate_grad_batches" else value
        for (owner, name), value in zip(_list_flags(trainer), shared.flags, strict=True)
    ]
    return replace(shared, flags=flags)


def _list_flags(trainer: Any) -> list[tuple[Any, str]]:
    fit_loop = trainer.fit_loop
    loop = fit_loop.epoch_loop
    return [
        (trainer, "should_stop"), (trainer, "accumulate_grad_batches"), (fit_loop, "_restarting"),
        (fit_loop, "_last_train_dl_reload_epoch"), (loop, "_batches_that_stepped"),
        (loop.batch_progress, "is_last_batch"), (loop.val_loop, "_has_run"),
        (loop.val_loop, "_last_val_dl_reload_epoch"),
    ]  # fmt: skip


def _list_trackers(trainer: Any) -> list[Any]:
    loop = trainer.fit_loop.epoch_loop
    optimizer = loop.automatic_optimization.optim_progress.optimizer
    return [
        trainer.fit_loop.epoch_progress, loop.batch_progress, optimizer.step,
        loop.manual_optimization.optim_step_progress, optimizer.zero_grad, loop.scheduler_progress,
        loop.val_loop.batch_progress,
    ]  # fmt: skip


def _read_fields(owner: object, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: vars(owner)[name] for name in names if name in vars(owner)}


def _is_plain(value: Any) -> bool:
    return all(type(leaf) is Tensor or type(leaf) in SCALAR_TYPES for leaf in tree_leaves(value))


def _is_large(state: Any) -> bool:
    leaves = tree_leaves(state)
    return sum(leaf.nbytes for leaf in leaves if isinstance(leaf, Tensor)) > SMALL_BYTES or any(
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
