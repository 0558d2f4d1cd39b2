"""The files of a checkpoint in memory: what the writer gets, whoever made it."""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from disttrain_runtime.system import syscalls

STRUCTURE = "structure.json"
SUFFIX = ".safetensors"
SHARD_KEY_PREFIX = "part_"
"""Begins the top-level keys, one for each rank, of state that is cut (see slices)."""


class SharedMemory:
    """So many bytes, mapped."""

    def __init__(self, fd: int, memory: mmap.mmap) -> None:
        self.fd, self.map = fd, memory
        self._close_fd = weakref.finalize(self, os.close, fd)

    @classmethod
    def make(cls, size: int) -> SharedMemory:
        """New memory, to read and write."""
        fd = syscalls.memfd_create("checkpoint")
        try:
            os.ftruncate(fd, size)
            return cls(fd, mmap.mmap(fd, size))
        except OSError:
            os.close(fd)
            raise

    @classmethod
    def attach(cls, fd: int, size: int) -> SharedMemory:
        """The same memory in the process that was given the descriptor, to read."""
        return cls(fd, mmap.mmap(fd, size, prot=mmap.PROT_READ))

    def close(self) -> None:
        """Let go. The mapping itself ends with the last object that looks into it."""
        self._close_fd()
        with suppress(BufferError):
            self.map.close()


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """A few bytes, then many."""

    head: bytes
    body: SharedMemory | None = None

    @property
    def parts(self) -> tuple[bytes | memoryview, ...]:
        """What to write, in order."""
        return (self.head,) if self.body is None else (self.head, memoryview(self.body.map))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The files of a checkpoint, ready to be written. Valid until the buffers take the next one."""

    files: Mapping[str, SnapshotFile]
