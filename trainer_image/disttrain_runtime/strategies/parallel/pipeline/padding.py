"""Splitting of a batch into the fixed number of microbatches that a pipeline schedule runs.

`split_evenly` gives the model only real samples, so a loss that it computes itself is right. Per-sample clipping needs
microbatches of one size, and `split_and_pad` fills them up with repeated samples. Their outputs are removed before the
loss is computed, so they contribute no gradient.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.strategies.microbatch import compute_loss_fraction, slice_samples
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.sampler import split_range


@dataclass(frozen=True, slots=True)
class PaddedMicrobatch:
    """A pipeline microbatch.

    Attributes:
        inputs: Model inputs, with `size` samples along dimension 0.
        targets: Targets of the valid samples, or None if there are none.
        valid_samples: Number of leading samples that are not padding.
        size: Number of samples, including padding.
        weight: Weight of this microbatch's mean loss in the mean loss of the global batch.
        sample_weights: Weight of each sample, of shape (size,), or None if all weights are 1.
        terms: What the mean loss must average over, if that is to be checked.
    """

    inputs: Any
    targets: Any
    valid_samples: int
    size: int
    weight: float
    sample_weights: Tensor | None = None
    terms: float | None = None


def split_evenly(batch: Batch, count: int, total: float) -> list[PaddedMicrobatch]:
    """Split a batch into `count` microbatches whose sizes differ by at most one, the larger ones first.

    If there are too few samples, the remaining microbatches repeat the first with weight zero. See `split_and_pad` for
    the arguments.
    """
    samples = len(batch.share.indices)
    microbatches = []
    for first, end in (split_range(samples, index, count) for index in range(count)):
        microbatch = _make_microbatch(batch, first, max(1, end - first), samples, total)
        microbatches.append(replace(microbatch, terms=microbatch.weight * total or None))
    return microbatches


def split_and_pad(batch: Batch, count: int, total: float) -> list[PaddedMicrobatch]:
    """Split a batch into `count` microbatches of equal size.

    Args:
        batch: This replica's batch.
        count: Number of microbatches.
        total: Sum of `batch.loss_weight` over the global batch. If it is 0, all weights are 0.
    """
    samples = len(batch.share.indices)
    size = -(-samples // count)
    return [_make_microbatch(batch, index * size, size, samples, total) for index in range(count)]


def strip_padding(microbatch: PaddedMicrobatch, outputs: Any) -> Any:
    """Return the outputs for the valid samples of a microbatch."""
    return (
        outputs
        if microbatch.valid_samples == microbatch.size
        else slice_samples(outputs, 0, microbatch.valid_samples, microbatch.size)
    )


def _make_microbatch(batch: Batch, first: int, size: int, samples: int, total: float) -> PaddedMicrobatch:
    end = min(first + size, samples)
    if first >= samples:
        return PaddedMicrobatch(slice_samples(batch.inputs, 0, size, samples), None, 0, size, 0.0)
    inputs = _pad(slice_samples(batch.inputs, first, end, samples), end - first, size)
    if not (fraction := compute_loss_fraction(batch, first, end)):
        return PaddedMicrobatch(inputs, None, 0, size, 0.0)
    targets = slice_samples(batch.targets, first, end, samples)
    return PaddedMicrobatch(inputs, targets, end - first, size, fraction * batch.loss_weight / total if total else 0.0)


def _pad(value: Any, samples: int, size: int) -> Any:
    """Pad a collated value from `samples` to `size` samples by repeating the last one."""
    if samples == size:
        return value
    if isinstance(value, Tensor):
        return torch.cat([value, value[-1:].expand(size - samples, *value.shape[1:])])
    if isinstance(value, Mapping):
        return {k: _pad(v, samples, size) for k, v in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(_pad(v, samples, size) for v in value))
    if isinstance(value, (list, tuple)):
        if len(value) == samples and not any(isinstance(v, Tensor) for v in value):
            return type(value)([*value, *[value[-1]] * (size - samples)])
        return type(value)(_pad(v, samples, size) for v in value)
    return value
