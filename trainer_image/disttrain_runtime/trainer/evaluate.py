"""Evaluation over all ranks, exact: every sample counts once, sums and counts are added up, and only then divided."""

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
from torch.utils._pytree import tree_map
from torch.utils.data import Subset

from disttrain_contract.stall import Phase
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.strategies.strategy import DataParallelInfo, Strategy
from disttrain_runtime.task import LOSS, Counted, Task, call_model, dataclass_to_dict, zero_loss
from disttrain_runtime.trainer.data import Batch, evaluation_batches
from disttrain_runtime.trainer.sampler import BatchSlice, evaluation_shares


def check_metric(task: Task, metric: str | None) -> None:
    """Raises TaskError when a job asks for a metric that its task does not have."""
    if metric is None:
        return
    if task.eval_data is None:
        raise TaskError(
            f"Task: evaluation.metric is {metric!r}, but eval_data is missing: there is nothing to measure it on"
        )
    if metric not in (names := [LOSS, *task.metrics]):
        raise TaskError(f"Task: evaluation.metric is {metric!r}, but the task has {', '.join(names)}")


def evaluate(
    task: Task,
    model: nn.Module,
    group: Group,
    dp_info: DataParallelInfo,
    enter: Callable[[Phase], None],
    parts: int = 1,
    forward: Callable[[], AbstractContextManager[Any]] = nullcontext,
) -> dict[str, float]:
    """The task's metrics and its mean loss on the evaluation data. A collective. `enter` hears of every batch.

    `parts`: into so many training cuts a batch, as there is no room for more. `forward`: around each pass, as in training.
    """
    sums: dict[str, Tensor] = {}
    modes = [(module, module.training) for module in model.modules()]  # a task may have frozen some
    was_training = model.training
    model.eval()
    enter(Phase.EVALUATING)  # the first samples may take their time
    try:
        with torch.no_grad():
            for batch in _batches(task, group, dp_info, parts):
                enter(Phase.EVALUATING)
                reseed(0, RngStream.MODEL, batch.share.step, dp_info.rng_rank)
                with forward():
                    outputs = call_model(model, batch.inputs)
                    if torch.is_autocast_enabled(group.device.type):
                        outputs = _wide(outputs)  # losses and metrics are not rounded
                if dp_info.owns_loss and batch.share.num_samples:
                    for name, row in _measure(task, outputs, batch):
                        _require_length(name, len(row), len(sums.setdefault(name, torch.zeros_like(row))))
                        sums[name] += row
    finally:
        model.train(was_training)
        for module, mode in modes:
            module.training = mode
    enter(Phase.REPORTING)
    return dict(_values(task, sums, group))


def try_out(task: Task, strategy: Strategy, config: WorkerConfig) -> None:
    """On two samples, as with one a mean would pass for a value per sample; but in batches of one where evaluations have such. Raises TaskError
    for what would else be found when training ends."""
    if task.eval_data is None or strategy.is_sharded or config.spare:
        return
    few = Subset(task.eval_data, range(min(2, len(task.eval_data))))
    dp_info, group = DataParallelInfo(dp_rank=0, dp_size=1, rng_rank=0), Group(0, 1, strategy.device)
    parts, forward = config.rank_info.world_size * strategy.microbatches, strategy.autocast
    try:
        evaluate(replace(task, eval_data=few), task.model, group, dp_info, lambda _: None, parts, forward)
    except TaskError:
        raise
    except Exception:  # two samples may be too few for it
        if strategy.device.type == "cuda":
            torch.cuda.synchronize(strategy.device)  # raises where it has cost the process its device


def _wide(outputs: Any) -> Any:
    if (inside := dataclass_to_dict(outputs)) is not outputs:
        found = copy(outputs)
        for name, value in _wide(inside).items():
            object.__setattr__(found, name, value)  # whatever its own __init__ wants; frozen ones, too
        return found
    narrow = torch.bfloat16, torch.float16
    return tree_map(lambda v: v.float() if isinstance(v, Tensor) and v.dtype in narrow else v, outputs)


def _values(task: Task, sums: Mapping[str, Tensor], group: Group) -> Iterator[tuple[str, float]]:
    """From the rows of all ranks. Who has measured nothing does not know how long they are."""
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
            yield name, _value(metric, total)
        elif total[1]:
            yield name, float(total[0] / total[1])


def _require_length(name: str, length: int, others: int) -> None:
    if length != others:
        raise TaskError(
            f"Task: counts of metric {name!r} gave {length} numbers for one batch and {others} for another (bincount needs minlength)"
        )


def _value(metric: Counted, total: Tensor) -> float:
    """No number where nothing was counted that it divides by, whether it reckons with tensors or not."""
    try:
        return float(metric.value(total))
    except ZeroDivisionError:
        return math.nan


def _batches(task: Task, group: Group, dp_info: DataParallelInfo, parts: int) -> Iterator[Batch]:
    """As many on every rank: a forward pass may be a collective. What is missing at the end is a stand-in."""
    size = max(1, task.batch_size // dp_info.dp_size // parts)
    shares = list(evaluation_shares(len(task.eval_data), size, dp_info.dp_rank, dp_info.dp_size))
    longest = math.ceil(len(task.eval_data) / dp_info.dp_size)
    most = math.ceil(longest / size)
    shares += [BatchSlice(number, dp_info.dp_rank, (0,), 0, 1) for number in range(len(shares), most)]
    return evaluation_batches(task, shares, group.device)


def _measure(task: Task, outputs: Any, batch: Batch) -> Iterator[tuple[str, Tensor]]:
    """What is added up for each metric: (sum, count), or what the task counts. The mean loss counts as often as it has samples, or what
    `Task.weight` says."""
    loss = (zero_loss(outputs) if batch.empty else task.loss(outputs, batch.targets)).double() * batch.loss_weight
    yield LOSS, torch.stack([loss, loss.new_tensor(batch.loss_weight)])
    for name, metric in task.metrics.items():
        if isinstance(metric, Counted):
            values = metric.counts(outputs, batch.targets)
            if not isinstance(values, Tensor) or values.dim() != 1:
                raise TaskError(
                    f"Task: counts of metric {name!r} must give one row of numbers: a tensor of one dimension"
                )
            yield name, values.double()
            continue
        values = metric(outputs, batch.targets)
        if isinstance(values, Tensor) and batch.share.num_samples == 1:  # whose dimension a `squeeze` may have taken
            values = values.reshape(-1)
        if not isinstance(values, Tensor) or values.dim() == 0:
            raise TaskError(
                f"Task: metric {name!r} must give one value per sample or token, not their mean; what is no mean over samples is a Counted"
            )
        total = values.double().sum()
        yield name, torch.stack([total, total.new_tensor(values.numel())])
