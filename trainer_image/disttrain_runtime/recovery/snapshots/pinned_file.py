"""`PinnedFile`: the pages of a snapshot's file, registered with CUDA, so that a GPU writes to them without the CPU.

The device keeps writing to the pages that were registered, whatever happens to the file. Each write therefore compares
samples of the file with a plain copy. After a difference or a refusal, the process uses only plain copies.
"""

from __future__ import annotations

import logging
import mmap
import os
from bisect import bisect_right
from collections.abc import Callable
from typing import Any, ClassVar

import torch
from torch import Tensor

from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.serialization.parts import flatten_to_bytes
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.system.patching import Feature

logger = logging.getLogger(__name__)

MIN_PINNED_BYTES = 8 * 1024 * 1024
"""With less than this on a GPU, a plain copy takes only a few milliseconds."""
SEGMENT_BYTES = 64 * 1024 * 1024
"""How much is registered in one call, during which the driver may hold back the kernels of training."""
_SAMPLE_BYTES = 4096
_PORTABLE = 1
"""The flag `cudaHostRegisterPortable`, with which all GPUs of the process can use the memory."""


class PinnedFile:
    """The contents of a file in memory, which begin after its first page. Use it in one thread at a time.

    Attributes:
        nbytes: How much of the contents is registered.
    """

    _is_trusted: ClassVar[bool] = True
    _registered: ClassVar[set[PinnedFile]] = set()
    """Keeps the mappings alive. CUDA would take any later memory at their addresses for the registered pages."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._starts: list[int] = []
        self._segments: list[Tensor] = []
        self._device = torch.device("cpu")
        self.nbytes = 0

    @classmethod
    def find_gpu(cls, packed: PackedState) -> torch.device | None:
        """Return a GPU that has a part of some state, or None if the state is left to plain copies."""
        tensors = [tensor for _, tensor in packed.tensors if tensor.is_cuda]
        if not cls._is_trusted or sum(tensor.nbytes for tensor in tensors) < MIN_PINNED_BYTES:
            return None
        return tensors[0].device if is_enabled(Feature.BACKGROUND_SNAPSHOTS) else None

    @classmethod
    def distrust(cls, cause: str) -> None:
        """Leave all further snapshots of this process to plain copies."""
        if cls._is_trusted:
            cls._is_trusted = False
            logger.warning("snapshots are copied through the CPU, which takes longer, because %s", cause)

    def pin(self, size: int, device: torch.device, on_chunk: Callable[[], None]) -> bool:
        """Register the first `size` bytes in the context of a GPU, and return whether CUDA has accepted them."""
        start, end = self.nbytes, size + -size % mmap.PAGESIZE
        if end <= start:
            return True
        os.posix_fallocate(self._fd, mmap.PAGESIZE + end - 1, 1)  # A mapping must not be longer than its file.
        try:
            mapping = mmap.mmap(self._fd, end - start, offset=mmap.PAGESIZE + start)
        except OSError as error:  # The process may have a limit on its address space.
            self.distrust(f"their memory cannot be mapped ({error})")
            return False
        self._device = device
        self._registered.add(self)
        for segment in torch.split(torch.frombuffer(mapping, dtype=torch.uint8), SEGMENT_BYTES):
            os.posix_fallocate(self._fd, mmap.PAGESIZE + self.nbytes, segment.nbytes)
            if code := self._call_cuda("cudaHostRegister", segment.data_ptr(), segment.nbytes, _PORTABLE):
                self.distrust(f"CUDA has refused to register their memory (error {code})")
                self.unpin()
                return False
            self._starts.append(self.nbytes)
            self._segments.append(segment)
            self.nbytes += segment.nbytes
            on_chunk()
        return True

    def unpin(self) -> None:
        """Give up the registration. This must precede any call that frees the pages of the file."""
        while self._segments:
            if code := self._call_cuda("cudaHostUnregister", self._segments[-1].data_ptr()):
                self.distrust(f"CUDA has refused to release their memory (error {code})")
                return
            self._segments.pop()
            self.nbytes = self._starts.pop()
        self._registered.discard(self)

    def _call_cuda(self, name: str, *arguments: Any) -> int:
        """Use a thread, because CUDA would report an error again when the same thread next launches a kernel."""
        codes: list[int] = []

        def call() -> None:
            torch.cuda.set_device(self._device)
            codes.append(int(getattr(torch.cuda.cudart(), name)(*arguments)))  # type: ignore[no-untyped-call]

        BackgroundTransfer([call]).finish()
        return codes[0]

    def get_memory(self, offset: int, size: int) -> tuple[int, Tensor]:
        """Return the index of the segment at an offset, and up to `size` bytes of it. No copy may span two segments."""
        index = bisect_right(self._starts, offset) - 1
        return index, self._segments[index][offset - self._starts[index] :][:size]

    def has_bytes(self, offset: int, expected: Tensor) -> bool:
        """Return whether other readers of the file see these bytes at an offset."""
        return os.pread(self._fd, expected.nbytes, mmap.PAGESIZE + offset) == view_bytes(expected)


class DirectWrite:
    """The copies of one snapshot into a registered file, on the current stream of each GPU."""

    def __init__(self, file: PinnedFile) -> None:
        self._file = file
        self._samples: dict[tuple[int, torch.device], tuple[int, Tensor]] = {}
        """The first bytes that each GPU has written to each segment, with their offset."""

    def add(self, offset: int, chunk: Tensor) -> None:
        """Launch the copy of a dense tensor on a GPU, without waiting for it."""
        data = flatten_to_bytes(chunk)
        while data.nbytes:
            index, memory = self._file.get_memory(offset, data.nbytes)
            piece, data = data[: memory.nbytes], data[memory.nbytes :]
            memory.copy_(piece, non_blocking=True)
            if (index, piece.device) not in self._samples:
                self._samples[index, piece.device] = offset, piece[:_SAMPLE_BYTES].clone()
            offset += memory.nbytes

    def finish(self) -> bool:
        """Wait for the copies on the same streams, and return whether they have reached the file."""
        offsets = [offset for offset, _ in self._samples.values()]
        # Each GPU has a sample, whose plain copy follows its direct ones.
        samples = HostCopy([sample for _, sample in self._samples.values()]).read()
        if not (is_written := all(map(self._file.has_bytes, offsets, samples))):
            self._file.distrust("a direct copy from the GPU has not reached their memory")
        return is_written
