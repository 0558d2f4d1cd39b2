"""Top-k sparsification: send only the values of largest magnitude, with their indices.

Of n values, k = ⌈ratio · n⌉ are sent, each as 4 bytes of value and 4 bytes of index. With W ranks, each rank sends
(W - 1) · 8k bytes per step. Without error feedback, most coordinates would never be updated.

Source: Stich et al. 2018, "Sparsified SGD with Memory".
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.task.strategies.compression.codec import Codec
from disttrain_runtime.task.strategies.compression.segments import Segment

DEFAULT_RATIO = 0.01


class TopKCodec(Codec):
    """Selects the largest `ratio` of the values in a bucket, or of the values in each parameter."""

    def __init__(self, ratio: float | None = None) -> None:
        self._ratio = ratio or DEFAULT_RATIO

    @override
    def payload_size(self, segments: Sequence[Segment], dtype: torch.dtype) -> int:
        return sum(self._count_bytes(numel, dtype.itemsize) for numel in self._get_lengths(segments))

    @override
    def encode(self, flat: Tensor, segments: Sequence[Segment]) -> Tensor:
        return torch.cat([self._encode_vector(vector) for vector in torch.split(flat, self._get_lengths(segments))])

    @override
    def decode_add(self, flat: Tensor, segments: Sequence[Segment], payload: Tensor, alpha: float) -> None:
        lengths = self._get_lengths(segments)
        sizes = [self._count_bytes(numel, flat.element_size()) for numel in lengths]
        for vector, encoded in zip(torch.split(flat, lengths), torch.split(payload, sizes), strict=True):
            self._decode_add_vector(vector, encoded, alpha)

    def _get_lengths(self, segments: Sequence[Segment]) -> list[int]:
        return [segment.numel for segment in segments] if self.per_parameter else [segments[-1].end]

    def _count_bytes(self, numel: int, itemsize: int) -> int:
        return self._count_selected(numel) * (itemsize + _get_index_dtype(numel).itemsize)

    def _encode_vector(self, vector: Tensor) -> Tensor:
        indices = vector.abs().topk(self._count_selected(vector.numel()), sorted=False).indices
        compact_indices = indices.to(_get_index_dtype(vector.numel()))
        return torch.cat([vector[indices].view(torch.uint8), compact_indices.view(torch.uint8)])

    def _decode_add_vector(self, vector: Tensor, encoded: Tensor, alpha: float) -> None:
        boundary = self._count_selected(vector.numel()) * vector.element_size()
        # Copy, because the offsets in the payload may not be aligned for these dtypes.
        values = encoded[:boundary].clone().view(vector.dtype)
        indices = encoded[boundary:].clone().view(_get_index_dtype(vector.numel()))
        # A failed collective on a GPU leaves garbage in the payload. An index out of range would trigger a device
        # assertion, which would blame this rank for the failure of a peer.
        vector.index_add_(0, indices.long().clamp_(0, vector.numel() - 1), values, alpha=alpha)

    def _count_selected(self, numel: int) -> int:
        return math.ceil(self._ratio * numel)


def _get_index_dtype(numel: int) -> torch.dtype:
    return torch.int32 if numel < 2**31 else torch.int64
