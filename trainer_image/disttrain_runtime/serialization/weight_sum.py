"""The digest by which version 0.5.0 has recorded the initial weights of a loop. Its stored runs still have it."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.parts import split_into_chunks

_CHUNK_BYTES = 16 * 1024 * 1024
_PRIME = (1 << 61) - 1
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def compute_weight_sum(tensors: Iterable[Tensor]) -> int:
    """Return a weighted sum of the bit patterns of dense tensors. Only one number for each chunk leaves the device."""
    chunks = (chunk for each in tensors if each.numel() for chunk in split_into_chunks(each.detach(), _CHUNK_BYTES))
    sums = HostCopy(list(map(_sum_bits, chunks))).read()
    return sum(number * int(total) for number, total in enumerate(sums, start=1)) % _PRIME


def _sum_bits(chunk: Tensor) -> Tensor:
    flat = chunk.contiguous().view(-1)
    if flat.is_complex():
        flat = torch.view_as_real(flat).view(-1)
    words = flat.view(_INTEGERS[flat.element_size()])
    if words.nbytes % 8:
        return words.sum(dtype=words.dtype).to(torch.int64)
    if words.storage_offset() * words.element_size() % 8:
        words = words.clone()
    return words.view(torch.int64).sum()
