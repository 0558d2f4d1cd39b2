"""Lets the parts of one snapshot share the results of their lookups.

Each block applies to the current thread only.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from disttrain_runtime.system.context_variables import set_variable

T = TypeVar("T")
Owner = TypeVar("Owner")
_lookups: ContextVar[dict[tuple[object, int], tuple[object, Any]] | None] = ContextVar("lookups", default=None)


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
