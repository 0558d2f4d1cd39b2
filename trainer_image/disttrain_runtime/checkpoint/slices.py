"""Describes a rank's slice of a sharded tensor, and merges the shards of all ranks into a full state dict.

Sharded strategies save `TensorSlice` objects. Each one records its position in the full tensor, so a checkpoint can be
restored with any number of ranks. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True, eq=False)
class TensorSlice:
    """A rectangular region of a larger tensor."""

    values: Tensor
    offsets: tuple[int, ...]
    """The start index in each dimension."""
    shape: tuple[int, ...]
    """The shape of the full tensor."""


@dataclass(frozen=True, slots=True)
class DimSplit:
    """One rank's position in a split of one dimension. As in `torch.chunk`, the last chunks may be smaller or empty."""

    dimension: int
    ranks: int
    index: int


def compute_slice_bounds(shape: Sequence[int], splits: Sequence[DimSplit]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and sizes of the slice that remains after applying `splits` in order, each within the last."""
    offsets, sizes = [0] * len(shape), list(shape)
    for split in splits:
        size = sizes[split.dimension]
        chunk = -(-size // split.ranks)
        first = min(size, split.index * chunk)
        offsets[split.dimension] += first
        sizes[split.dimension] = min(size - first, chunk)
    return tuple(offsets), tuple(sizes)


def merge_shards(shards: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge the state of all ranks into a full state dict.

    Dicts are merged by key and slices are assembled into tensors. Any other value is assumed to be equal on all ranks
    that have it, and the first is taken.

    Raises:
        ValueError: The slices of a tensor overlap or leave gaps.
    """
    merged = _merge(shards) if shards else {}
    if not isinstance(merged, dict):
        raise ValueError("a shard of the state is not a dict")
    return merged


def _merge(values: Sequence[Any]) -> Any:
    if all(isinstance(value, TensorSlice) for value in values):
        return _assemble_tensor(values)
    if all(isinstance(value, Mapping) for value in values):
        keys = dict.fromkeys(key for shard in values for key in shard)
        return {key: _merge([shard[key] for shard in values if key in shard]) for key in keys}
    return values[0]


def _assemble_tensor(slices: Sequence[TensorSlice]) -> Tensor:
    """Assemble a tensor. The bounds come from a file, so they are validated before any memory is allocated."""
    shape = slices[0].shape
    regions = {(s.offsets, tuple(s.values.shape)): s for s in slices if s.values.numel()}
    if any(s.shape != shape for s in slices) or not _is_tiling(regions, shape):
        count = sum(s.values.numel() for s in regions.values())
        raise ValueError(f"the slices of a tensor of shape {list(shape)} do not tile it (they have {count} values)")
    full = torch.empty(shape, dtype=slices[0].values.dtype)
    for s in regions.values():
        full[tuple(slice(o, o + n) for o, n in zip(s.offsets, s.values.shape, strict=True))] = s.values
    return full


def _is_tiling(regions: Collection[tuple[tuple[int, ...], tuple[int, ...]]], shape: tuple[int, ...]) -> bool:
    """Return whether the (offsets, sizes) regions cover the shape without overlap.

    All ranks split a dimension in the same way (see `compute_slice_bounds`), so the regions must form a full grid.
    """
    if not regions or any(not len(offsets) == len(sizes) == len(shape) for offsets, sizes in regions):
        return not regions and prod(shape) == 0
    combinations = 1
    for dimension, size in enumerate(shape):
        spans = sorted({(offsets[dimension], sizes[dimension]) for offsets, sizes in regions})
        ends = [0, *(offset + length for offset, length in spans)]
        if [offset for offset, _ in spans] != ends[:-1] or ends[-1] != size:
            return False
        combinations *= len(spans)
    return combinations == len(regions)
