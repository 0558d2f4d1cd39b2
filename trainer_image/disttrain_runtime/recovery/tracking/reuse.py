"""Lets the parts of one snapshot share their work: lookups, and the reads of large tensors that happen later.

Each block applies to the current thread only.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor

T = TypeVar("T")
Owner = TypeVar("Owner")


@dataclass(slots=True, eq=False)
class DeferredRead:
    """Stands for a pass over a large tensor that a background snapshot makes after its sync point.

    Attributes:
        digest: The result of `hash_contents`, or empty until it is known.
        finite_dtype: The type as which a check needs all values to be finite, if one does.
    """

    digest: bytes = b""
    finite_dtype: torch.dtype | None = None


DeferredReads = Mapping[tuple[int, int], DeferredRead]
"""The reads of contiguous CPU tensors, by their address and their size in bytes."""
_reads: ContextVar[DeferredReads | None] = ContextVar("reads", default=None)
_lookups: ContextVar[dict[tuple[object, int], tuple[object, Any]] | None] = ContextVar("lookups", default=None)


@contextmanager
def set_variable(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable a value inside the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@contextmanager
def defer_reads(reads: DeferredReads) -> Iterator[None]:
    """Let `start_checksums` and `compute_sums` leave some tensors to a later pass. The tensors must stay alive."""
    with set_variable(_reads, reads):
        yield


def find_deferred_read(part: Tensor) -> DeferredRead | None:
    """Return the later pass over the very bytes of a dense tensor, if there will be one."""
    if (reads := _reads.get()) and type(part) is Tensor and part.is_cpu and part.is_contiguous():
        return reads.get((part.data_ptr(), part.nbytes))
    return None


@contextmanager
def reuse_lookups() -> Iterator[None]:
    """Run each method with `reusable` only once inside the block. No code of the script may run meanwhile."""
    with set_variable(_lookups, {}):
        yield


def reusable(method: Callable[[Owner], T]) -> Callable[[Owner], T]:
    """Decorate a method without arguments for `reuse_lookups`. Callers must not change its result."""

    @functools.wraps(method)
    def call(owner: Owner) -> T:
        if (results := _lookups.get()) is None:
            return method(owner)
        if (key := (method, id(owner))) not in results:
            results[key] = owner, method(owner)  # The reference keeps the ID from being used again.
        result: T = results[key][1]
        return result

    return call
