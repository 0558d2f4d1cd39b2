"""Splitting of a batch into microbatches for gradient accumulation.

Each microbatch carries its fraction of the batch's mean loss, so the accumulated gradient equals the gradient of the
whole batch even if the microbatches differ in size or token count.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.data import Batch, replace_items
from disttrain_runtime.task.sampler import split_range


@dataclass(frozen=True, slots=True)
class Microbatch:
    """Consecutive samples of a batch.

    Attributes:
        inputs: Model inputs, with the samples along dimension 0.
        targets: Targets for the loss.
        samples: Number of samples.
        loss_fraction: Weight of this microbatch's mean loss in the mean loss of the batch. The fractions sum to 1.
        is_last: Whether this is the last microbatch of the batch.
        empty: Whether the loss has nothing to average over, for example because all tokens are padding.
        terms: The sum of the samples' weights, or None if they do not count.
    """

    inputs: Any
    targets: Any
    samples: int
    loss_fraction: float
    is_last: bool
    empty: bool = False
    terms: float | None = None


def split_batch(batch: Batch, count: int) -> Iterator[Microbatch]:
    """Yield `count` microbatches of nearly equal size, or one per sample if there are fewer samples."""
    samples = batch.samples
    num_microbatches = min(count, samples)
    if num_microbatches == 1:
        yield Microbatch(batch.inputs, batch.targets, samples, 1.0, is_last=True, empty=batch.empty, terms=batch.terms)
        return
    for index in range(num_microbatches):
        first, end = split_range(samples, index, num_microbatches)
        loss_fraction = _compute_loss_fraction(batch, first, end)
        yield Microbatch(
            slice_samples(batch.inputs, first, end, samples),
            slice_samples(batch.targets, first, end, samples),
            end - first,
            loss_fraction,
            is_last=index == num_microbatches - 1,
            empty=not loss_fraction,
            terms=loss_fraction * batch.loss_weight or None,
        )


def _compute_loss_fraction(batch: Batch, first: int, end: int) -> float:
    """Return the weight of samples `first` to `end` (exclusive) in the batch's mean loss, between 0 and 1."""
    samples = batch.samples
    if batch.weights is None:
        return (end - first) / samples
    return (
        float(slice_samples(batch.weights, first, end, samples).sum()) / batch.loss_weight if batch.loss_weight else 0.0
    )


def slice_samples(value: Any, first: int, end: int, samples: int) -> Any:
    """Slice a collated value along its sample dimension.

    Args:
        value: A tensor, or any nesting of mappings, lists and tuples.
        first: Index of the first sample.
        end: Index after the last sample.
        samples: Number of samples in `value`.

    Raises:
        TaskError: Dimension 0 of a tensor does not have size `samples`.
    """
    return _take_samples(value, slice(first, end), samples)


def select_samples(value: Any, rows: Sequence[int], samples: int) -> Any:
    """Like `slice_samples`, but copy the given rows, which may repeat."""
    return _take_samples(value, list(rows), samples)


def _take_samples(value: Any, rows: slice | list[int], samples: int) -> Any:
    if isinstance(value, Tensor):
        if value.shape[:1] != (samples,):
            raise TaskError(
                f"strategy.accumulate and pipelines split batches along dimension 0, but a batch of {samples} samples "
                f"contains a tensor of shape {tuple(value.shape)}. Collate samples along dimension 0, or remove "
                "accumulate and pipeline.microbatches."
            )
        return value[rows]
    if isinstance(value, Mapping):
        return replace_items(value, {k: _take_samples(v, rows, samples) for k, v in value.items()})
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(_take_samples(v, rows, samples) for v in value))
    if isinstance(value, (list, tuple)):
        if len(value) == samples and not any(isinstance(v, Tensor) for v in value):
            # This is a list with one non-tensor value per sample.
            return value[rows] if isinstance(rows, slice) else type(value)(value[row] for row in rows)
        return type(value)(_take_samples(v, rows, samples) for v in value)
    return value
