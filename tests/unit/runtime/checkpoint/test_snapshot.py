"""Shared memory between a rank and its writer process."""

from __future__ import annotations

import gc
import os

import pytest
from disttrain_runtime.checkpoint.snapshot import SharedMemory


def test_attached_memory_is_shared_and_read_only() -> None:
    original = SharedMemory.create(100)
    attached = SharedMemory.attach(os.dup(original.fd), 100)
    original.map[:5] = b"hello"
    assert attached.map[:5] == b"hello"
    with pytest.raises(TypeError):
        attached.map[:5] = b"other"


def test_close_and_garbage_collection_release_descriptor() -> None:
    closed, forgotten = SharedMemory.create(10), SharedMemory.create(10)
    numbers = (closed.fd, forgotten.fd)
    closed.close()
    del forgotten
    gc.collect()
    for number in numbers:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(number)


def test_view_outlives_close() -> None:
    memory = SharedMemory.create(10)
    view = memoryview(memory.map)
    memory.close()
    view[0] = 7
    assert view[0] == 7
