"""Temporary changes to the objects of a framework."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_MISSING = object()


@contextmanager
def patch_attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an instance or a module its own attribute inside the block, which also hides a method of its class."""
    previous = vars(owner).get(name, _MISSING)
    vars(owner)[name] = value
    try:
        yield
    finally:
        if previous is _MISSING:
            vars(owner).pop(name, None)
        else:
            vars(owner)[name] = previous
