"""Keeps a data loader from being recorded twice, as in a script that uses both `protect` and `resumeLoops`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

_suspended: list[int] = []
"""The IDs of the loaders, once for each open block."""


@contextmanager
def suspend_recording(loader: object) -> Iterator[None]:
    """Let a loader return its real iterators inside the block."""
    _suspended.append(id(loader))
    try:
        yield
    finally:
        _suspended.remove(id(loader))


def is_recording_suspended(loader: object) -> bool:
    """Return whether a loader is being asked for its real iterator."""
    return id(loader) in _suspended
