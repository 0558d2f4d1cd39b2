"""The in-memory files of a checkpoint, shared between a rank and its writer process. Does not import torch.

Tensor data lives in anonymous memory files (memfd). They count toward the pod's memory limit but not toward the 64 MB
of a container's /dev/shm, and they are freed when the last process that holds them exits.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from disttrain_runtime.system import syscalls

STRUCTURE = "structure.json"


class SharedMemory:
    """A memory-mapped memfd whose descriptor can be passed to another process."""

    def __init__(self, fd: int, memory: mmap.mmap) -> None:
        self.fd = fd
        self.map = memory
        self._close_fd = weakref.finalize(self, os.close, fd)

    @classmethod
    def create(cls, size: int) -> SharedMemory:
        """Allocate `size` writable bytes."""
        fd = syscalls.memfd_create("checkpoint")
        try:
            os.ftruncate(fd, size)
            return cls(fd, mmap.mmap(fd, size))
        except OSError:
            os.close(fd)
            raise

    @classmethod
    def attach(cls, fd: int, size: int) -> SharedMemory:
        """Map a received descriptor read-only and take ownership of it."""
        return cls(fd, mmap.mmap(fd, size, prot=mmap.PROT_READ))

    def close(self) -> None:
        """Close the descriptor. The mapping remains until the last view of it is released."""
        self._close_fd()
        with suppress(BufferError):
            self.map.close()


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """The contents of one file: a small header, optionally followed by tensor data in shared memory."""

    header: bytes
    body: SharedMemory | None = None
    version: str = ""
    """For a shared file, a digest that changes whenever the contents do (see `sharing`)."""
    borrowed: SharedMemory | None = None
    """Memory of another owner that holds some of the tensors (see `buffers.ExistingCopy`)."""
    regions: Sequence[tuple[bool, int, int]] = ()
    """With `borrowed`, the data in order: whether a region is in that memory or in `body`, its offset and its size."""

    @property
    def memories(self) -> list[SharedMemory]:
        """The shared memory that the writer needs."""
        return [memory for memory in (self.body, self.borrowed) if memory is not None]

    @property
    def parts(self) -> tuple[bytes | memoryview, ...]:
        """The buffers to write, in order."""
        views = [memoryview(memory.map) for memory in self.memories]
        if self.borrowed is not None:
            views = [views[-1 if is_borrowed else 0][start : start + size] for is_borrowed, start, size in self.regions]
        return (self.header, *views)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The files of a checkpoint by name. They are valid until the next `SnapshotBuffers.capture`."""

    files: Mapping[str, SnapshotFile]
