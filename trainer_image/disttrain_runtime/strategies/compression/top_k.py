"""Top-k sparsification: send only the values of largest magnitude, with their indices.

Of n values, k = ⌈ratio · n⌉ are sent, each as 4 bytes of value and 4 bytes of index. With W ranks, each rank sends
(W - 1) · 8k bytes per step. Without error feedback, most coordinates would never be updated.

Source: Stich et al. 2018, "Sparsified SGD with Memory".
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.strategies.compression.codec import VectorCodec

DEFAULT_RATIO = 0.01


class TopKCodec(VectorCodec):
    """Selects the largest `ratio` of the values in a bucket."""

    def __init__(self, ratio: float | None = None) -> None:
        self._ratio = ratio or DEFAULT_RATIO

    @override
    def vector_size(self, numel: int, itemsize: int) -> int:
        return self._count_selected(numel) * (itemsize + _get_index_dtype(numel).itemsize)

    @override
    def encode_vector(self, vector: Tensor) -> Tensor:
        indices = vector.abs().topk(self._count_selected(vector.numel()), sorted=False).indices
        compact_indices = indices.to(_get_index_dtype(vector.numel()))
        return torch.cat([vector[indices].view(torch.uint8), compact_indices.view(torch.uint8)])

    @override
    def decode_add_vector(self, vector: Tensor, encoded: Tensor, alpha: float) -> None:
        boundary = self._count_selected(vector.numel()) * vector.element_size()
        # Copy, because the offsets in the payload may not be aligned for these dtypes.
        values = encoded[:boundary].clone().view(vector.dtype)
        indices = encoded[boundary:].clone().view(_get_index_dtype(vector.numel()))
        # An aborted collective on a GPU leaves garbage in the payload. The result is discarded, but an index out of
        # range would trigger a device assertion and end the process.
        vector.index_add_(0, indices.long().clamp_(0, vector.numel() - 1), values, alpha=alpha)

    def _count_selected(self, numel: int) -> int:
        return math.ceil(self._ratio * numel)


def _get_index_dtype(numel: int) -> torch.dtype:
    return torch.int32 if numel < 2**31 else torch.int64
