"""Keeps a data loader from being recorded twice, as in a script that uses both `protect` and `resumeLoops`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

_suspended: set[int] = set()


@contextmanager
def suspend_recording(loader: object) -> Iterator[None]:
    """Let a loader return its real iterators inside the block."""
    _suspended.add(id(loader))
    try:
        yield
    finally:
        _suspended.discard(id(loader))


def is_recording_suspended(loader: object) -> bool:
    """Return whether a loader is being asked for its real iterator."""
    return id(loader) in _suspended
