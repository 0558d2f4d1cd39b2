"""`SnapshotSource`: lets a checkpoint be written from the snapshot of its step, while training goes on.

The files are described with live tensors, right after the snapshot, and each is replaced by the place of its copy. The
label of that place is compared after each read. So the next snapshot may fail a checkpoint, but never gets into it.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from functools import partial
from typing import Protocol

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.checkpoint.sharing import LazyPart
from disttrain_runtime.checkpoint.tensor_source import TensorSource, copy_to_host, read_chunks
from disttrain_runtime.serialization.digests import RunningChecksum, compute_checksums
from disttrain_runtime.serialization.parts import identify_bytes, split_into_chunks
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.system.durable import CHUNK


class ReadableCopy(Protocol):
    """The copy of one tensor in a snapshot."""

    def read(self, start: int, size: int) -> bytes | None:
        """Return some bytes, or None if the next snapshot has taken their place."""


class SnapshotSource(TensorSource):
    """Reads the copies in a snapshot. Build all parts before training goes on.

    Args:
        regions: The copy of each live tensor by its `identify_bytes`. The live tensors must live until the parts are
            built.
        frozen: The same keys for the weights that the snapshot has left out.
        is_cancelled: Returns whether further reads should fail with ECANCELED.
    """

    def __init__(
        self, regions: Mapping[Hashable, ReadableCopy], frozen: Collection[Hashable], is_cancelled: Callable[[], bool]
    ) -> None:
        self._regions = regions
        self._frozen = frozen
        self._is_cancelled = is_cancelled

    @override
    def can_read_later(self, tensor: Tensor) -> bool:
        key = identify_bytes(tensor.detach())
        return key is not None and (key in self._regions or key in self._frozen)

    @override
    def build_part(self, tensor: Tensor, *, is_frozen: bool = False) -> LazyPart:
        tensor = tensor.detach()
        if type(tensor) is Tensor and tensor.numel() and not tensor.is_conj():
            if (region := self._regions.get(identify_bytes(tensor))) is not None:
                return LazyPart(tensor.nbytes, partial(self._read_region, region, tensor.nbytes))
            dense = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
            if dense.is_contiguous() and (region := self._regions.get(identify_bytes(dense))) is not None:
                return LazyPart(tensor.nbytes, partial(self._read_permuted, region, tensor.to("meta")))
            if is_frozen or identify_bytes(tensor) in self._frozen:
                return LazyPart(tensor.nbytes, partial(self._read_frozen, tensor, compute_checksums([[tensor]])[0]))
        return super().build_part(copy_to_host(tensor))  # It was computed for the checkpoint.

    def _raise_if_cancelled(self) -> None:
        if self._is_cancelled():
            raise OSError(errno.ECANCELED, "the checkpoint is no longer needed")

    def _read_region(self, region: ReadableCopy, size: int) -> Iterator[bytes]:
        for start in range(0, size, CHUNK):
            data = region.read(start, min(CHUNK, size - start))
            self._raise_if_cancelled()
            if data is None:
                raise OSError(errno.ETIMEDOUT, "the volume was too slow, and the next snapshot needed the memory")
            yield data

    def _read_permuted(self, region: ReadableCopy, like: Tensor) -> Iterator[memoryview]:
        flat = torch.frombuffer(bytearray().join(self._read_region(region, like.nbytes)), dtype=like.dtype)
        return read_chunks(flat.as_strided(like.shape, like.stride()))

    def _read_frozen(self, tensor: Tensor, checksum: str) -> Iterator[memoryview]:
        """Read a live tensor, and compare these bytes with its checksum, because a script may unfreeze it."""
        written = RunningChecksum(tensor.device)
        for chunk in map(copy_to_host, split_into_chunks(tensor)):
            self._raise_if_cancelled()
            written.add_chunk(chunk)
            yield view_bytes(chunk)
        if written.read() != checksum:
            raise OSError(errno.EAGAIN, "a frozen weight changed while it was written, so the next save copies it")
