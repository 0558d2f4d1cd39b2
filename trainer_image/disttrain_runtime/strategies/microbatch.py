"""A batch in parts, one after the other, so that only one part's activations are in memory."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from disttrain_runtime.errors import TaskError
from disttrain_runtime.trainer.data import Batch, replace_items
from disttrain_runtime.trainer.sampler import split_range


@dataclass(frozen=True, slots=True)
class Microbatch:
    """Some samples of a batch."""

    inputs: Any
    targets: Any
    samples: int
    """So many."""
    loss_fraction: float
    """Its share of what the batch's mean loss averages over: those of all microbatches add up to 1."""
    is_last: bool
    empty: bool = False
    """There is nothing that the task's loss could average over."""


def split_batch(batch: Batch, count: int) -> Iterator[Microbatch]:
    """As many nearly equal parts, or one for each sample if there are fewer."""
    samples = len(batch.share.indices)
    parts = min(count, samples)
    if parts == 1:
        yield Microbatch(batch.inputs, batch.targets, samples, 1.0, is_last=True, empty=batch.empty)
        return
    for number in range(parts):
        first, end = split_range(samples, number, parts)
        loss_fraction = compute_loss_fraction(batch, first, end)
        yield Microbatch(
            slice_samples(batch.inputs, first, end, samples),
            slice_samples(batch.targets, first, end, samples),
            end - first,
            loss_fraction,
            is_last=number == parts - 1,
            empty=not loss_fraction,
        )


def compute_loss_fraction(batch: Batch, first: int, end: int) -> float:
    """How much of the batch's mean loss these samples are: 0 if the task's loss has nothing to average over in them."""
    samples = len(batch.share.indices)
    if batch.weights is None:
        return (end - first) / samples
    return (
        float(slice_samples(batch.weights, first, end, samples).sum()) / batch.loss_weight if batch.loss_weight else 0.0
    )


def slice_samples(value: Any, first: int, end: int, samples: int) -> Any:
    """These samples of a collated value, however it nests. Raises TaskError when a tensor has no sample dimension."""
    if isinstance(value, Tensor):
        if value.shape[:1] != (samples,):
            raise TaskError(
                f"strategy.accumulate and pipelines cut batches along their first dimension, but a tensor of shape {tuple(value.shape)} "
                f"came with a batch of {samples} samples: collate samples along dimension 0, or leave them out"
            )
        return value[first:end]
    if isinstance(value, Mapping):
        return replace_items(value, {k: slice_samples(v, first, end, samples) for k, v in value.items()})
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(slice_samples(v, first, end, samples) for v in value))
    if isinstance(value, (list, tuple)):
        if len(value) == samples and not any(isinstance(v, Tensor) for v in value):
            return value[first:end]  # one plain value for each sample
        return type(value)(slice_samples(v, first, end, samples) for v in value)
    return value
