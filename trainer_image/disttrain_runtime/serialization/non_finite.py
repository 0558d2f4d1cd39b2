"""Scans tensors for NaN and infinite values, for a session's reviews and for the observer of an unchanged script.

A sum is not finite if one of its terms is not. So one pass sums each tensor, and the elements are inspected only where
a sum is not finite. Only this rank's values are read, so nothing here communicates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import torch
from torch import Tensor

from disttrain_contract.compat import IntEnum
from disttrain_runtime.serialization.parts import list_dense_parts, split_into_chunks


class ValueClass(IntEnum):
    """The worst value in a tensor."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The worst value of a tensor, and the sum of its values."""

    worst: ValueClass
    total: float


def list_float_parts(tensor: Tensor) -> list[Tensor]:
    """Return the dense parts of any tensor that can hold a NaN, as real floating-point tensors."""
    parts = (torch.view_as_real(part) if part.is_complex() else part for part in list_dense_parts(tensor))
    return [part for part in parts if part.is_floating_point()]


def scan_values(groups: Sequence[Sequence[Tensor]]) -> list[ScanResult]:
    """Scan some tensors, each given as its floating-point parts. If all are finite, this waits once for each GPU."""
    sums = [sum_parts(parts) for parts in groups]
    numbers = iter(_read_scalars([scalar for scalars in sums for scalar in scalars]))
    totals = [sum(islice(numbers, len(scalars)), 0.0) for scalars in sums]
    return [ScanResult(_classify(parts, total), total) for parts, total in zip(groups, totals, strict=True)]


def sum_parts(parts: Iterable[Tensor]) -> list[Tensor]:
    """Return the sum of each chunk of some floating-point parts, on its device. This does not wait."""
    return list(map(sum_chunk, _iterate_chunks(parts)))


def sum_chunk(chunk: Tensor) -> Tensor:
    """Return the sum of a real floating-point tensor of bounded size, in at least single precision."""
    chunk = _widen(chunk)
    return chunk.sum(dtype=torch.promote_types(chunk.dtype, torch.float32))


def _widen(chunk: Tensor) -> Tensor:
    return chunk.bfloat16() if chunk.element_size() == 1 else chunk  # float8 has no sum.


def _iterate_chunks(parts: Iterable[Tensor]) -> Iterator[Tensor]:
    return (_widen(chunk) for part in parts for chunk in split_into_chunks(part))


def _read_scalars(scalars: Sequence[Tensor]) -> list[float]:
    numbers = [0.0] * len(scalars)
    for device in {scalar.device for scalar in scalars}:
        indices = [index for index, scalar in enumerate(scalars) if scalar.device == device]
        for index, number in zip(indices, torch.stack([scalars[index] for index in indices]).tolist(), strict=True):
            numbers[index] = number
    return numbers


def _classify(parts: Sequence[Tensor], total: float) -> ValueClass:
    if math.isfinite(total):
        return ValueClass.FINITE
    if any(chunk.isnan().any() for chunk in _iterate_chunks(parts)):
        return ValueClass.NAN
    if any(chunk.isinf().any() for chunk in _iterate_chunks(parts)):
        return ValueClass.INFINITE
    return ValueClass.FINITE  # Only the sum has overflowed.
