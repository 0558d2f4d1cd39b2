"""A batch as microbatches of one size: a pipeline's buffers have one shape.

The last ones may have fewer samples than the others, or none. They are filled up with samples that are there already; what
comes out for these is cut off before the loss, so no gradient flows through them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.strategies.microbatch import compute_loss_fraction, slice_samples
from disttrain_runtime.trainer.data import Batch


@dataclass(frozen=True, slots=True)
class PaddedMicrobatch:
    """One microbatch."""

    inputs: Any
    targets: Any
    """Of the samples that count; None if there are none."""
    valid_samples: int
    size: int
    """Samples that go in."""
    weight: float
    """Of its mean loss in the mean over the global batch."""
    sample_weights: Tensor | None = None
    """How many times each sample counts, where they do not all count once."""


def split_and_pad(batch: Batch, count: int, total: float) -> list[PaddedMicrobatch]:
    """So many. `total` is to the global batch what `batch.loss_weight` is to this one; 0 if nothing counts."""
    samples = len(batch.share.indices)
    size = -(-samples // count)
    return [_piece(batch, number * size, size, samples, total) for number in range(count)]


def strip_padding(piece: PaddedMicrobatch, outputs: Any) -> Any:
    """Those that count."""
    return outputs if piece.valid_samples == piece.size else slice_samples(outputs, 0, piece.valid_samples, piece.size)


def _piece(batch: Batch, first: int, size: int, samples: int, total: float) -> PaddedMicrobatch:
    end = min(first + size, samples)
    if first >= samples:
        return PaddedMicrobatch(slice_samples(batch.inputs, 0, size, samples), None, 0, size, 0.0)
    inputs = _filled(slice_samples(batch.inputs, first, end, samples), end - first, size)
    if not (part := compute_loss_fraction(batch, first, end)):
        return PaddedMicrobatch(inputs, None, 0, size, 0.0)
    targets = slice_samples(batch.targets, first, end, samples)
    return PaddedMicrobatch(inputs, targets, end - first, size, part * batch.loss_weight / total if total else 0.0)


def _filled(value: Any, have: int, want: int) -> Any:
    """The last sample, again and again."""
    if have == want:
        return value
    if isinstance(value, Tensor):
        return torch.cat([value, value[-1:].expand(want - have, *value.shape[1:])])
    if isinstance(value, Mapping):
        return {k: _filled(v, have, want) for k, v in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(_filled(v, have, want) for v in value))
    if isinstance(value, (list, tuple)):
        if len(value) == have and not any(isinstance(v, Tensor) for v in value):
            return type(value)([*value, *[value[-1]] * (want - have)])
        return type(value)(_filled(v, have, want) for v in value)
    return value
