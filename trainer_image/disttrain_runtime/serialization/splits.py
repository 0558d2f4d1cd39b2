"""Computes which part of a tensor a rank has, after its dimensions are split among the ranks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DimSplit:
    """One rank's position in a split of one dimension. As in `torch.chunk`, the last chunks may be smaller or empty."""

    dimension: int
    ranks: int
    index: int


def compute_slice_bounds(shape: Sequence[int], splits: Sequence[DimSplit]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and sizes of the slice that remains after applying `splits` in order, each within the last."""
    offsets = [0] * len(shape)
    sizes = list(shape)
    for split in splits:
        size = sizes[split.dimension]
        chunk = -(-size // split.ranks)
        first = min(size, split.index * chunk)
        offsets[split.dimension] += first
        sizes[split.dimension] = min(size - first, chunk)
    return tuple(offsets), tuple(sizes)
