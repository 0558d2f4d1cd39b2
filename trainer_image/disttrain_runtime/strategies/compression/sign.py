"""Scaled sign compression: send one bit per value and one scale per parameter.

A parameter v with n values is sent as (‖v‖₁ / n) · sign(v). With W ranks, each rank sends (W - 1) · Σ (⌈n/8⌉ + 4) bytes
per step. Bits cannot be summed in transit, so this beats the 8n (W - 1) / W bytes of a ring all-reduce only up to 64
ranks.

One scale for several parameters would lose more, because Σ ‖vᵢ‖₁² / nᵢ ≥ (Σ ‖vᵢ‖₁)² / Σ nᵢ. Small layers, whose
gradients are larger, would be delayed the most.

Source: EF-SignSGD, Karimireddy et al. 2019 (arXiv:1901.09847).
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import pad
from typing_extensions import override

from disttrain_runtime.strategies.compression.codec import VectorCodec

_BITS_PER_BYTE = 8
_PACK_MULTIPLIER = 0x0102040810204080
"""Multiplying a word of eight 0/1 bytes by this moves byte i to bit i of the highest byte."""
_HIGHEST_BYTE_SHIFT = 56
_DECODE_CHUNK_BYTES = 8192
"""Packed bytes decoded at a time. They expand to 256 kB, which stays in the CPU cache until it is added."""


class SignCodec(VectorCodec):
    """Encodes each parameter as packed sign bits followed by its mean magnitude. Zero counts as positive."""

    per_parameter = True

    @override
    def vector_size(self, numel: int, itemsize: int) -> int:
        return -(-numel // _BITS_PER_BYTE) + itemsize

    @override
    def encode_vector(self, vector: Tensor) -> Tensor:
        return torch.cat([_pack_signs(vector), vector.abs().mean().view(1).view(torch.uint8)])

    @override
    def decode_add_vector(self, vector: Tensor, encoded: Tensor, alpha: float) -> None:
        packed = encoded[: -vector.element_size()]
        # Copy, because the scale's offset in the payload may not be aligned.
        scale = encoded[-vector.element_size() :].clone().view(vector.dtype)
        table = _get_sign_table(vector.dtype, vector.device) * (scale * alpha)
        if not _can_use_numpy(vector):
            vector.add_(table.index_select(0, packed.int()).view(-1)[: vector.numel()])
            return
        import numpy as np  # Other methods work in an image without NumPy.

        table_array = table.numpy()
        packed_array = packed.numpy()
        for start in range(0, len(packed_array), _DECODE_CHUNK_BYTES):
            end = start + _DECODE_CHUNK_BYTES
            decoded = torch.from_numpy(np.take(table_array, packed_array[start:end], axis=0, mode="clip")).view(-1)
            chunk = vector[start * _BITS_PER_BYTE : end * _BITS_PER_BYTE]
            chunk.add_(decoded[: chunk.numel()])


def _pack_signs(vector: Tensor) -> Tensor:
    """Pack the signs of n values into ⌈n/8⌉ bytes, least significant bit first."""
    if _can_use_numpy(vector):
        import numpy as np

        return torch.from_numpy(np.packbits(vector.numpy() >= 0, bitorder="little"))
    bits = pad((vector >= 0).view(torch.uint8), (0, -vector.numel() % _BITS_PER_BYTE))
    return (bits.view(torch.int64) * _PACK_MULTIPLIER >> _HIGHEST_BYTE_SHIFT).to(torch.uint8)


def _can_use_numpy(vector: Tensor) -> bool:
    """Return whether NumPy, which packs and unpacks four times faster, supports this tensor."""
    return vector.device.type == "cpu" and vector.dtype != torch.bfloat16


@cache
def _get_sign_table(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the eight signs (±1) that each byte value encodes, with shape (256, 8)."""
    byte_values = torch.arange(256, device=device)[:, None]
    return (byte_values >> torch.arange(_BITS_PER_BYTE, device=device) & 1).to(dtype) * 2 - 1
