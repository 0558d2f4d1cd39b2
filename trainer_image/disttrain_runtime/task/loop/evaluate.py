"""Evaluates a `Task` over all ranks, for `TaskMonitor`.

The result is exact for any number of ranks: every sample counts once, and sums and counts are reduced before they are
divided.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Subset

from disttrain_contract.stall import Phase
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import LOSS, Counted, Task, call_model, dataclass_to_dict
from disttrain_runtime.task.data import Batch, evaluation_batches
from disttrain_runtime.task.loss import check_evaluation_loss, compute_loss
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import BatchSlice, evaluation_slices
from disttrain_runtime.task.strategies.strategy import DataParallelInfo, Strategy
from disttrain_runtime.torch_compat.pytree import tree_map


def check_metric(task: Task, metric: str | None) -> None:
    """Raise `TaskError` if the job selects an evaluation metric that the task does not have."""
    if metric is None:
        return
    if task.eval_data is None:
        raise TaskError(
            f"Task: evaluation.metric is {metric!r}, but eval_data is missing. Add it, or remove evaluation.metric"
        )
    if metric not in (names := [LOSS, *task.metrics]):
        raise TaskError(f"Task: evaluation.metric is {metric!r}, but the task has {', '.join(names)}")


def evaluate(
    task: Task,
    model: nn.Module,
    group: Group,
    dp_info: DataParallelInfo,
    enter: Callable[[Phase], None],
    microbatches: int = 1,
    autocast: Callable[[], AbstractContextManager[Any]] = nullcontext,
) -> dict[str, float]:
    """Return the task's metrics and its mean loss on the evaluation data. Collective.

    Args:
        task: Provides the data, the loss and the metrics.
        model: The model to evaluate. Its training modes are restored afterwards.
        group: The process group.
        dp_info: Determines this rank's samples and whether it counts its outputs.
        enter: Called with the heartbeat phase before each batch.
        microbatches: Into how many pieces training splits a batch. Evaluation uses the same size to fit into memory.
        autocast: Returns the precision context for a forward pass.
    """
    sums: dict[str, Tensor] = {}
    modes = [(module, module.training) for module in model.modules()]  # The task may have frozen some modules.
    was_training = model.training
    model.eval()
    enter(Phase.EVALUATING)  # Loading the first samples may be slow.
    try:
        with torch.no_grad():
            for batch in _iterate_batches(task, group, dp_info, microbatches):
                enter(Phase.EVALUATING)
                reseed(0, RngStream.MODEL, batch.share.step, dp_info.rng_rank)
                with autocast():
                    outputs = call_model(model, batch.inputs)
                    if torch.is_autocast_enabled(group.device.type):
                        outputs = _to_float32(outputs)  # Losses and metrics use full precision.
                if dp_info.owns_loss and batch.share.num_samples:
                    for name, row in _measure(task, outputs, batch):
                        _require_length(name, len(row), len(sums.setdefault(name, torch.zeros_like(row))))
                        sums[name] += row
    finally:
        model.train(was_training)
        for module, mode in modes:
            module.training = mode
    enter(Phase.REPORTING)
    return dict(_reduce_metrics(task, sums, group))


def dry_run_evaluation(task: Task, strategy: Strategy, config: WorkerConfig) -> None:
    """Evaluate two samples at startup, to raise a `TaskError` that would otherwise come at the end of training.

    With one sample, a mean and a per-sample value would look alike. The batch size is still 1 if real evaluations use
    that.
    """
    if task.eval_data is None or strategy.is_sharded:
        return
    subset = Subset(task.eval_data, range(min(2, len(task.eval_data))))
    dp_info = DataParallelInfo(dp_rank=0, dp_size=1, rng_rank=0)
    group = Group(0, 1, strategy.device)
    microbatches = config.rank_info.world_size * strategy.microbatches
    autocast = strategy.autocast
    try:
        evaluate(replace(task, eval_data=subset), task.model, group, dp_info, lambda _: None, microbatches, autocast)
    except TaskError:
        raise
    except Exception:  # Two samples may be too few for the task's code.
        if strategy.device.type == "cuda":
            torch.cuda.synchronize(strategy.device)  # This raises if the error has left the device unusable.


def _to_float32(outputs: Any) -> Any:
    if (fields := dataclass_to_dict(outputs)) is not outputs:
        converted = copy(outputs)
        for name, value in _to_float32(fields).items():
            object.__setattr__(converted, name, value)  # This also works for frozen dataclasses.
        return converted
    half_dtypes = torch.bfloat16, torch.float16
    return tree_map(lambda v: v.float() if isinstance(v, Tensor) and v.dtype in half_dtypes else v, outputs)


def _reduce_metrics(task: Task, sums: Mapping[str, Tensor], group: Group) -> Iterator[tuple[str, float]]:
    """Reduce the sums of all ranks to metrics. A rank without samples first has to learn the length of each sum."""
    names = [LOSS, *task.metrics]
    rows = [sums[name].cpu() if name in sums else torch.zeros(0, dtype=torch.float64) for name in names]
    lengths = group.all_reduce_max([len(row) for row in rows])
    for name, row, length in zip(names, rows, lengths, strict=True):
        _require_length(name, len(row) or length, length)
    padded = [functional.pad(row, (0, length - len(row))) for row, length in zip(rows, lengths, strict=True)]
    totals = torch.tensor(group.sum_floats(torch.cat(padded)), dtype=torch.float64)
    for name, total in zip(names, torch.split(totals, lengths), strict=True):
        metric = task.metrics.get(name)
        if isinstance(metric, Counted):
            yield name, _compute_counted(metric, total)
        elif total[1]:
            yield name, float(total[0] / total[1])


def _require_length(name: str, length: int, others: int) -> None:
    if length != others:
        raise TaskError(
            f"Task: counts of metric {name!r} returned {length} numbers for one batch and {others} for another. "
            "If it uses bincount, pass minlength"
        )


def _compute_counted(metric: Counted, total: Tensor) -> float:
    """Compute a counted metric. A division by zero gives NaN, for Python numbers as it does for tensors."""
    try:
        return float(metric.value(total))
    except ZeroDivisionError:
        return math.nan


def _iterate_batches(task: Task, group: Group, dp_info: DataParallelInfo, microbatches: int) -> Iterator[Batch]:
    """Yield the same number of batches on every rank, with padding, because a forward pass may be a collective."""
    size = max(1, task.batch_size // dp_info.dp_size // microbatches)
    slices = list(evaluation_slices(len(task.eval_data), size, dp_info.dp_rank, dp_info.dp_size))
    max_samples = math.ceil(len(task.eval_data) / dp_info.dp_size)
    num_batches = math.ceil(max_samples / size)
    slices += [BatchSlice(number, dp_info.dp_rank, (0,), 0, 1) for number in range(len(slices), num_batches)]
    return evaluation_batches(task, slices, group.device)


def _measure(task: Task, outputs: Any, batch: Batch) -> Iterator[tuple[str, Tensor]]:
    """Yield the vector to accumulate for each metric: (sum, count), or the counts of a `Counted` metric."""
    loss = compute_loss(task, outputs, batch.targets, empty=batch.empty).double() * batch.loss_weight
    check_evaluation_loss(task, outputs, batch.targets)
    yield LOSS, torch.stack([loss, loss.new_tensor(batch.loss_weight)])
    for name, metric in task.metrics.items():
        if isinstance(metric, Counted):
            values = metric.counts(outputs, batch.targets)
            if not isinstance(values, Tensor) or values.dim() != 1:
                raise TaskError(f"Task: counts of metric {name!r} must return a one-dimensional tensor")
            yield name, values.double()
            continue
        values = metric(outputs, batch.targets)
        # A `squeeze` may have removed the batch dimension.
        if isinstance(values, Tensor) and batch.share.num_samples == 1:
            values = values.reshape(-1)
        if not isinstance(values, Tensor) or values.dim() == 0:
            raise TaskError(
                f"Task: metric {name!r} must return one value per sample or token, not their mean. "
                "Use Counted for a metric that is not a mean over samples"
            )
        total = values.double().sum()
        yield name, torch.stack([total, total.new_tensor(values.numel())])
