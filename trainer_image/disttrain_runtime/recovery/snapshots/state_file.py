"""`StateFile`: a file with packed state, such as one part of a snapshot, which is reused for each new generation.

The file starts with a label, which is erased before the contents change and written after them. A process that is
killed in between therefore leaves an empty file, and never a mixture of two steps. The CPU writes with system
calls, which avoid the page faults of a new mapping. A GPU writes directly, through a `PinnedFile`.
"""

from __future__ import annotations

import errno
import gc
import json
import math
import mmap
import os
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.memory_file import LABEL_BYTES, Label, read_label, write_label
from disttrain_runtime.checkpoint.sharing import CheckpointFile, LazyPart
from disttrain_runtime.checkpoint.tensor_source import TensorSource
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import CHUNK, MAX_IN_FLIGHT, recv_chunks, send_chunks
from disttrain_runtime.recovery.snapshots.pinned_file import DirectWrite, PinnedFile
from disttrain_runtime.serialization.digests import SMALL_BYTES
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.packed import ALIGNMENT, Name, PackedState
from disttrain_runtime.serialization.parts import split_into_chunks
from disttrain_runtime.serialization.structure import unflatten_state
from disttrain_runtime.serialization.tensor_file import DTYPES_BY_NAME
from disttrain_runtime.system import syscalls
from disttrain_runtime.system.buffers import borrow_bytes, view_bytes

TRANSFER_BYTES = 3 * MAX_IN_FLIGHT * CHUNK
"""By how much a send and a receive together raise the resident memory of a process."""
_FETCH_BYTES = 32 * 1024 * 1024
"""How much a plain copy takes from a GPU for each wait."""
_JOINED_BYTES = 256 * 1024
Stage = Callable[[int, Tensor], Tensor]
"""Gets the offset of a tensor above `SMALL_BYTES` and its next chunk, and returns the values to write."""


class Region(NamedTuple):
    """Where a tensor is in a file, for as long as that has this label."""

    file: StateFile
    label: Label
    offset: int

    def read(self, start: int, size: int) -> bytes | None:
        """Return some bytes, or None if the file has changed. A mapping would raise the process's measured peak."""
        data = os.pread(self.file.fileno(), size, mmap.PAGESIZE + self.offset + start)
        return data if self.file.label == self.label else None


class StateFile:
    """The memory for one part. It lives as long as the file at `path` does, or else as long as this object.

    Attributes:
        pinned: The pages to which a GPU writes directly. It is None without `can_pin`, which suits a file that is
            written often, and whose pages only `release` frees while this process lives.
    """

    _views: ClassVar[list[weakref.ref[memoryview]]] = []

    def __init__(
        self, path: str | os.PathLike[str] | None = None, flags: int = os.O_RDWR, *, can_pin: bool = False
    ) -> None:
        self._fd = os.open(path, flags, 0o666) if path else syscalls.memfd_create("disttrain-shard")
        weakref.finalize(self, os.close, self._fd)
        self.pinned = PinnedFile(self._fd) if can_pin else None

    def fileno(self) -> int:
        """Return the file's descriptor."""
        return self._fd

    @property
    def label(self) -> Label | None:
        """The label of the file's contents, or None if it has no complete copy."""
        return read_label(self._fd)

    @label.setter
    def label(self, label: Label | None) -> None:
        write_label(self._fd, label)

    @property
    def allocated_bytes(self) -> int:
        """The memory that the file uses now."""
        return os.fstat(self._fd).st_blocks * 512

    def allocate(self, size: int) -> None:
        """Get the pages for contents of this size. The present contents stay."""
        for offset, length in _list_chunks(size):
            os.posix_fallocate(self._fd, mmap.PAGESIZE + offset, length)

    def write(
        self, packed: PackedState, label: Label | None = None, on_chunk: Callable[[], None] = lambda: None
    ) -> None:
        """Replace the contents, with little further memory. The label gets the sizes of `packed`."""
        self.write_tensors(packed, on_chunk)
        self.complete(packed, label or Label())

    def write_tensors(self, packed: PackedState, on_chunk: Callable[[], None]) -> None:
        """Erase the label, and write the tensors. The file is empty for all readers until `complete`."""
        if not self.start_write(packed, on_chunk)():
            self.start_write(packed, on_chunk)()  # Only a direct write can fail, and it is not tried again.

    def start_write(
        self, packed: PackedState, on_chunk: Callable[[], None], stage: Stage | None = None
    ) -> Callable[[], bool]:
        """Do as `write_tensors`, but leave the direct copies from a GPU running on the current streams.

        Returns:
            A function that waits for them on the same streams, and returns whether the file has their bytes.
        """
        self.label = None
        direct = self._prepare_direct_write(packed, on_chunk)
        for batch in _batch_chunks(packed, stage):
            if direct is not None:
                for offset in [offset for offset, chunk in batch.items() if chunk.is_cuda]:
                    direct.add(offset, batch.pop(offset))
            chunks = HostCopy(list(batch.values())).read()
            for offset, data in _join_small(zip(batch, borrow_bytes(chunks), strict=True)):
                self._write_bytes(data, offset)
            del chunks  # The next batch can use their pinned memory.
            on_chunk()
        return direct.finish if direct is not None else lambda: True

    def _prepare_direct_write(self, packed: PackedState, on_chunk: Callable[[], None]) -> DirectWrite | None:
        if self.pinned is None or (gpu := PinnedFile.find_gpu(packed)) is None:
            return None
        return DirectWrite(self.pinned) if self.pinned.pin(packed.tensor_bytes, gpu, on_chunk) else None

    def complete(self, packed: PackedState, label: Label) -> None:
        """Write the index of the tensors from `write_tensors`, and the label, which gets the sizes of `packed`."""
        size = self._write_bytes(memoryview(packed.index), packed.tensor_bytes)
        self.label = replace(label, tensor_bytes=packed.tensor_bytes, total_bytes=packed.tensor_bytes + size)

    def read_bytes(self, buffer: memoryview, offset: int) -> None:
        """Fill a buffer from an offset of `PackedState.tensors`, also before `complete`."""
        if os.preadv(self._fd, [buffer], mmap.PAGESIZE + offset) != len(buffer):
            raise OSError(errno.EIO, "the file of a snapshot is shorter than its contents")

    def _write_bytes(self, data: memoryview, offset: int) -> int:
        written = 0
        while written < len(data):
            written += os.pwrite(self._fd, data[written:], mmap.PAGESIZE + offset + written)
        return written

    def read(self, keys: Collection[str] = (), resolve: Callable[[str], Tensor] | None = None) -> dict[str, Any]:
        """Return the state. Its tensors are contiguous views, which are valid until the file changes.

        Writing to one does not change the file.

        Args:
            keys: The top-level keys to read, if not all.
            resolve: Returns the tensor for each of the references of `PackedState`.
        """
        label = self.label
        assert label is not None
        data = memoryview(mmap.mmap(self._fd, label.total_bytes, mmap.MAP_PRIVATE, offset=mmap.PAGESIZE))
        structure, entries = json.loads(bytes(data[label.tensor_bytes :]))
        tensors: dict[str, dict[str, Tensor]] = {}
        self._views[:] = [view for view in self._views if view() is not None]
        for key, name, dtype_name, shape, offset in entries:
            if keys and key not in keys:
                continue
            if isinstance(offset, str):
                assert resolve is not None
                tensors.setdefault(key, {})[name] = resolve(offset)
                continue
            dtype = DTYPES_BY_NAME[dtype_name]
            # Each view has a storage of its own, because `deepcopy` and `torch.save` copy the whole storage.
            region = data[offset : offset + math.prod(shape) * dtype.itemsize]
            self._views.append(weakref.ref(region))
            flat = torch.frombuffer(region, dtype=dtype) if region else torch.empty(0, dtype=dtype, device="cpu")
            tensors.setdefault(key, {})[name] = flat.view(shape)
        return unflatten_state(structure.encode(), tensors, keys)

    def locate_tensors(self) -> dict[Name, Region | str]:
        """Return the place of each tensor, or else its reference."""
        label = self.label
        assert label is not None
        index = os.pread(self._fd, label.total_bytes - label.tensor_bytes, mmap.PAGESIZE + label.tensor_bytes)
        return {
            (key, name): offset if isinstance(offset, str) else Region(self, label, offset)
            for key, name, _, _, offset in json.loads(index)[1]
        }

    @classmethod
    def copy_live_views(cls) -> None:
        """Keep the results of `read` valid that are still in use, as when a script's hook has stored one."""
        if sum(len(region) for view in cls._views if (region := view()) is not None) > CHUNK:
            gc.collect()
        for view in cls._views:
            if region := view():
                torch.frombuffer(region, dtype=torch.uint8).add_(0)  # The kernel copies each page that is written.
        cls._views.clear()

    def send(self, group: Group, to: int, on_chunk: Callable[[], None] = lambda: None) -> None:
        """Send the contents to a rank that calls `receive`."""
        label = self.label
        assert label is not None

        def read_chunks() -> Iterator[Tensor]:
            for offset, size in _list_chunks(label.total_bytes):
                mapping = mmap.mmap(self._fd, size, mmap.MAP_PRIVATE, offset=mmap.PAGESIZE + offset)
                yield torch.frombuffer(mapping, dtype=torch.uint8)

        group.send(torch.frombuffer(bytearray(label.encode()), dtype=torch.uint8), to)
        send_chunks(read_chunks(), group, to, on_chunk)

    def receive(self, group: Group, src_rank: int, on_chunk: Callable[[], None] = lambda: None) -> None:
        """Replace the contents with the contents of another rank's file.

        Raises TransferError if they arrive damaged.
        """
        fields = torch.zeros(LABEL_BYTES, dtype=torch.uint8, device="cpu")
        group.receive(fields, src_rank)
        label = Label.decode(bytes(view_bytes(fields)))
        pending: deque[tuple[int, Tensor]] = deque()
        unused: list[Tensor] = []

        def provide_chunks() -> Iterator[Tensor]:
            for offset, size in _list_chunks(label.total_bytes):
                # malloc would keep the memory of the chunks after the transfer, which the budget does not expect.
                chunk = unused.pop()[:size] if unused else torch.frombuffer(mmap.mmap(-1, size), dtype=torch.uint8)
                pending.append((offset, chunk))
                yield chunk

        def write_chunk() -> None:
            offset, chunk = pending.popleft()
            self._write_bytes(view_bytes(chunk), offset)
            unused.append(chunk)
            on_chunk()

        self.label = None
        recv_chunks(provide_chunks(), group, src_rank, write_chunk)
        self.label = label

    def release(self) -> None:
        """Empty the file and return its memory. Truncating it instead would crash a reader of old views."""
        if self.pinned is not None:
            self.pinned.unpin()
        if self.allocated_bytes:
            self.label = None
            with mmap.mmap(self._fd, 0) as memory:
                memory.madvise(mmap.MADV_REMOVE)


def build_state_file(packed: PackedState, source: TensorSource) -> CheckpointFile:
    """Return the contents that `StateFile.write` would give a file."""
    label = Label(tensor_bytes=packed.tensor_bytes, total_bytes=packed.total_bytes)
    parts: list[bytes | LazyPart] = [label.encode().ljust(mmap.PAGESIZE, b"\0")]
    end = 0
    for start, tensor in packed.tensors:
        parts += [bytes(start - end), source.build_part(tensor)]
        end = start + tensor.nbytes
    return CheckpointFile([*parts, bytes(packed.tensor_bytes - end), packed.index])


def _batch_chunks(packed: PackedState, stage: Stage | None) -> Iterator[dict[int, Tensor]]:
    """Yield views of all tensors by their offset, about `_FETCH_BYTES` at a time."""
    batch: dict[int, Tensor] = {}
    first = 0
    for start, tensor in packed.tensors:
        offset = start
        chunks: Iterable[Tensor] = [tensor] if tensor.nbytes else []
        if tensor.nbytes > SMALL_BYTES:
            blocks = map(partial(stage, start), split_into_chunks(tensor)) if stage else [tensor]
            chunks = (chunk for block in blocks for chunk in split_into_chunks(block, CHUNK))
        for chunk in chunks:
            batch[offset] = chunk
            offset += chunk.nbytes
            if offset - first >= _FETCH_BYTES:
                yield batch
                batch, first = {}, offset
    yield batch


def _join_small(pieces: Iterable[tuple[int, memoryview]]) -> Iterator[tuple[int, memoryview]]:
    """Join neighboring small pieces and the padding between them, because a system call costs more than their copy."""
    start = end = 0
    joined: list[bytes | memoryview] = []
    for offset, data in pieces:
        # A gap may be a tensor that a GPU writes directly.
        is_neighbor = offset <= end + -end % ALIGNMENT
        if joined and (data.nbytes > SMALL_BYTES or end - start > _JOINED_BYTES or not is_neighbor):
            yield start, memoryview(b"".join(joined))
            joined = []
        if data.nbytes > SMALL_BYTES:
            yield offset, data
            continue
        if not joined:
            start = end = offset
        joined += bytes(offset - end), data
        end = offset + data.nbytes
    if joined:
        yield start, memoryview(b"".join(joined))


def _list_chunks(size: int) -> list[tuple[int, int]]:
    """Return the offset and the size of each chunk."""
    return [(offset, min(CHUNK, size - offset)) for offset in range(0, size, CHUNK)]
