"""State of which several ranks hold a part each: what a part says of itself, and how parts become a whole again. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True, eq=False)
class TensorSlice:
    """A box out of a larger tensor."""

    values: Tensor
    offsets: tuple[int, ...]
    """Where it begins, in each dimension."""
    shape: tuple[int, ...]
    """Of the whole."""


@dataclass(frozen=True, slots=True)
class DimSplit:
    """One dimension is divided over so many ranks, and this is the place among them. As `torch.chunk` divides: the last may get less."""

    dimension: int
    ranks: int
    place: int


def compute_slice_bounds(shape: Sequence[int], cuts: Sequence[DimSplit]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Offsets and sizes of what is left of a tensor after these cuts, each one made in what the one before has left."""
    offsets, sizes = [0] * len(shape), list(shape)
    for cut in cuts:
        size = sizes[cut.dimension]
        chunk = -(-size // cut.ranks)
        first = min(size, cut.place * chunk)
        offsets[cut.dimension] += first
        sizes[cut.dimension] = min(size - first, chunk)
    return tuple(offsets), tuple(sizes)


def merge_shards(parts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """The state of which these are the parts: dicts are merged, slices put in their places; what else several have is alike.

    Raises ValueError when slices do not make a whole.
    """
    joined = _joined(parts) if parts else {}
    if not isinstance(joined, dict):
        raise ValueError("a part of the state is none")
    return joined


def _joined(found: Sequence[Any]) -> Any:
    if all(isinstance(value, TensorSlice) for value in found):
        return _whole(found)
    if all(isinstance(value, Mapping) for value in found):
        keys = dict.fromkeys(key for part in found for key in part)
        return {key: _joined([part[key] for part in found if key in part]) for key in keys}
    return found[0]


def _whole(slices: Sequence[TensorSlice]) -> Tensor:
    """Places are compared before memory is taken: a file may say anything."""
    shape = slices[0].shape
    boxes = {(s.offsets, tuple(s.values.shape)): s for s in slices if s.values.numel()}
    if any(s.shape != shape for s in slices) or not _are_tiles(boxes, shape):
        held = sum(s.values.numel() for s in boxes.values())
        raise ValueError(f"the parts of a tensor of shape {list(shape)} do not make a whole: {held} values")
    whole = torch.empty(shape, dtype=slices[0].values.dtype)
    for s in boxes.values():
        whole[tuple(slice(o, o + n) for o, n in zip(s.offsets, s.values.shape, strict=True))] = s.values
    return whole


def _are_tiles(boxes: Collection[tuple[tuple[int, ...], tuple[int, ...]]], shape: tuple[int, ...]) -> bool:
    """They cover all and overlap nowhere. Each dimension is divided in one way for all (see `compute_slice_bounds`), so they must be all combinations."""
    if not boxes or any(not len(offsets) == len(sizes) == len(shape) for offsets, sizes in boxes):
        return not boxes and prod(shape) == 0
    combinations = 1
    for dimension, size in enumerate(shape):
        spans = sorted({(offsets[dimension], sizes[dimension]) for offsets, sizes in boxes})
        ends = [0, *(offset + length for offset, length in spans)]
        if [offset for offset, _ in spans] != ends[:-1] or ends[-1] != size:
            return False
        combinations *= len(spans)
    return combinations == len(boxes)
