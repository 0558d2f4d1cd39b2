"""Finds the tensors with NaN or infinite values that a program does not intend. Nothing here communicates."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

import torch
from torch import Tensor

from disttrain_contract.compat import IntEnum
from disttrain_runtime.serialization.deferred_reads import find_deferred_read
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.parts import list_dense_parts, split_into_chunks


class ValueClass(IntEnum):
    """The worst value in a tensor."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


class ValueCheck:
    """Checks named tensors. Each may keep the class of values that it had when it was first seen, as a mask does.

    Args:
        limit: The worst class that can be intended.
    """

    def __init__(self, limit: ValueClass) -> None:
        self._limit = limit
        self._allowed: dict[str, ValueClass] = {}
        self._found: dict[str, ValueClass] = {}

    def find_damage(self, tensors: Mapping[str, Tensor], *, are_finite: bool = False) -> ValueClass:
        """Return the worst class that is not allowed. This waits for the device, unless the tensors `are_finite`."""
        self._found = {} if are_finite else _classify(tensors)
        for name in tensors.keys() - self._allowed.keys():
            self._allowed[name] = min(self._found.get(name, ValueClass.FINITE), self._limit)
        return max(
            (kind for name, kind in self._found.items() if kind > self._allowed[name]), default=ValueClass.FINITE
        )

    def allow_found(self) -> None:
        """Allow the values of the last `find_damage` from now on."""
        self._allowed |= {name: min(kind, self._limit) for name, kind in self._found.items()}

    def select_finite(self, tensors: Mapping[str, Tensor]) -> list[Tensor]:
        """Return the tensors in which all values must be finite."""
        return [tensor for name, tensor in tensors.items() if not self._allowed.get(name)]


def compute_sums(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return scalars on the devices of the tensors. If a value is not finite, one of the scalars is not either.

    The tensors of `defer_reads` are left to their later pass.
    """
    return [sum_chunk(chunk) for tensor in tensors for chunk in _iterate_chunks(tensor)]


def sum_chunk(chunk: Tensor) -> Tensor:
    """Return the sum of a real floating-point tensor of bounded size, in at least single precision."""
    chunk = _widen(chunk)
    return chunk.sum(dtype=torch.promote_types(chunk.dtype, torch.float32))


def _widen(chunk: Tensor) -> Tensor:
    return chunk.bfloat16() if chunk.element_size() == 1 else chunk  # float8 has no sum.


def _classify(tensors: Mapping[str, Tensor]) -> dict[str, ValueClass]:
    sums = [(name, total) for name, tensor in tensors.items() for total in compute_sums([tensor])]
    totals = HostCopy([total for _, total in sums]).read()
    names = {name for (name, _), total in zip(sums, totals, strict=True) if not math.isfinite(total.item())}
    found = {}
    for name in names:  # A sum can also overflow, so the elements decide.
        if any(chunk.isnan().any() for chunk in _iterate_chunks(tensors[name])):
            found[name] = ValueClass.NAN
        elif any(chunk.isinf().any() for chunk in _iterate_chunks(tensors[name])):
            found[name] = ValueClass.INFINITE
    return found


def _iterate_chunks(tensor: Tensor) -> Iterator[Tensor]:
    for part in list_dense_parts(tensor):
        real = torch.view_as_real(part) if part.is_complex() else part
        if real.is_floating_point() and (read := find_deferred_read(real)) is not None:
            read.finite_dtype = real.dtype
        elif real.is_floating_point():
            yield from map(_widen, split_into_chunks(real))
