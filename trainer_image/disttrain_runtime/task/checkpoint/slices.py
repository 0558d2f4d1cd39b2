"""Describes a rank's slice of a sharded tensor, and merges the shards of all ranks into a full state dict.

Sharded strategies save `TensorSlice` objects. Each one records its position in the full tensor, so a checkpoint can be
restored with any number of ranks. This module does no I/O, so slices that were not read yet merge into a
`LazyTensor`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.checkpoint_files import is_tiling
from disttrain_runtime.serialization.structure import TensorSlice
from disttrain_runtime.task.checkpoint.lazy import LazyTensor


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


def _assemble_tensor(slices: Sequence[TensorSlice]) -> Tensor | LazyTensor:
    """Assemble a tensor. The bounds come from a file, so they are validated before any memory is allocated."""
    shape = slices[0].shape
    regions = {(s.offsets, tuple(s.values.shape)): s for s in slices if s.values.numel()}
    if any(s.shape != shape for s in slices) or not is_tiling(regions, shape):
        count = sum(s.values.numel() for s in regions.values())
        raise ValueError(f"the slices of a tensor of shape {list(shape)} do not tile it (they have {count} values)")
    dtype = slices[0].values.dtype
    if any(s.values.dtype != dtype for s in regions.values()):
        raise ValueError(f"the slices of a tensor of shape {list(shape)} have different types")
    unread: list[tuple[Any, tuple[int, ...]]] = [(s.values, s.offsets) for s in regions.values()]
    if unread and all(isinstance(values, LazyTensor) for values, _ in unread):
        return LazyTensor(dtype, torch.Size(shape), tuple(replace(v.regions[0], offsets=o) for v, o in unread))
    full = torch.empty(shape, dtype=dtype)
    for s in regions.values():
        full[tuple(slice(o, o + n) for o, n in zip(s.offsets, s.values.shape, strict=True))] = s.values
    return full
