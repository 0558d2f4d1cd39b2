"""`ShardBuffer`: one copy of a shard in an in-memory file, which is reused for each new copy.

The file starts with a label, which is erased before the contents change and written after them. A process that is
killed in between therefore leaves an empty buffer, and never a mixture of two steps.
"""

from __future__ import annotations

import json
import math
import mmap
import os
import struct
import weakref
from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.buffers import ExistingCopy
from disttrain_runtime.checkpoint.snapshot import SharedMemory
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import recv_buffer, send_buffer
from disttrain_runtime.serialization.structure import flatten_state, unflatten_state
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES, DTYPES_BY_NAME
from disttrain_runtime.system import syscalls

Shard = Mapping[str, Any]
"""The state of one shard, as nested dicts and lists of tensors."""

_ALIGNMENT = 64
_GROWTH_BYTES = 16 * 1024 * 1024
"""The mapping grows in these steps, since a log in the state may grow with each copy. Unused pages cost nothing."""
_LABEL = struct.Struct("=9q")


@dataclass(frozen=True, slots=True)
class Label:
    """What a buffer holds.

    Attributes:
        group: The ID of the process group that computed the step.
        owner: Identifies the training call.
        attempts: How many groups have started from this copy.
    """

    step: int
    shard: int
    group: int
    num_shards: int
    owner: int = 0
    world_size: int = 0
    attempts: int = 0
    tensor_bytes: int = 0
    total_bytes: int = 0


class PackedShard:
    """The places of a shard's tensors in a buffer. Nothing is copied. Raises TaskError for unsupported values."""

    def __init__(self, shard: Shard) -> None:
        structure, groups = flatten_state(shard, merge_tied=True)
        self.tensors: list[tuple[int, Tensor]] = []
        self.tensor_bytes = 0
        entries = []
        for key, named in groups.items():
            for name, tensor in named.items():
                if type(tensor) is not Tensor:
                    raise TypeError(f"{key}.{name} is a {type(tensor).__name__}")
                entries.append([key, name, DTYPE_NAMES[tensor.dtype], tensor.shape, self.tensor_bytes])
                self.tensors.append((self.tensor_bytes, tensor))
                self.tensor_bytes += tensor.nbytes + -tensor.nbytes % _ALIGNMENT
        self.index = json.dumps([structure.decode(), entries]).encode()
        self.total_bytes = self.tensor_bytes + len(self.index)


class ShardBuffer:
    """The memory for one copy. It lives as long as the file at `path` does, or else as long as this object."""

    def __init__(self, path: str | None = None) -> None:
        self._fd = os.open(path, os.O_RDWR) if path else syscalls.memfd_create("disttrain-shard")
        weakref.finalize(self, os.close, self._fd)
        self._memory: mmap.mmap | None = None

    @property
    def label(self) -> Label | None:
        """What the buffer holds, or None if it has no complete copy."""
        label = Label(*_LABEL.unpack(os.pread(self._fd, _LABEL.size, 0).ljust(_LABEL.size, b"\0")))
        return label if label.total_bytes else None

    @label.setter
    def label(self, label: Label | None) -> None:
        os.pwrite(self._fd, _LABEL.pack(*astuple(label)) if label else bytes(_LABEL.size), 0)

    @property
    def allocated_bytes(self) -> int:
        """The memory that the buffer uses now."""
        return os.fstat(self._fd).st_blocks * 512

    def write(self, packed: PackedShard, label: Label, on_tensor: Callable[[], None]) -> None:
        """Replace the contents. `label` has the sizes of `packed`."""
        self.label = None
        data = self._map(label.total_bytes)
        for offset, tensor in packed.tensors:
            data[offset : offset + tensor.nbytes].view(tensor.dtype).view(tensor.shape).copy_(tensor)
            on_tensor()
        os.pwrite(self._fd, packed.index, mmap.PAGESIZE + label.tensor_bytes)
        self.label = label

    def share(self, packed: PackedShard) -> ExistingCopy:
        """Return the contents for the checkpoint writer, right after `write(packed)`."""
        memory = SharedMemory.attach(os.dup(self._fd), mmap.PAGESIZE + packed.total_bytes)
        return ExistingCopy(memory, [(mmap.PAGESIZE + offset, tensor) for offset, tensor in packed.tensors])

    def read(self) -> dict[str, Any]:
        """Return the shard. Its tensors are contiguous views, which are valid until the buffer changes."""
        label = self.label
        assert label is not None
        data = self._map(label.total_bytes)
        index = os.pread(self._fd, label.total_bytes - label.tensor_bytes, mmap.PAGESIZE + label.tensor_bytes)
        structure, entries = json.loads(index)
        tensors: dict[str, dict[str, Tensor]] = {}
        for key, name, dtype_name, shape, offset in entries:
            dtype = DTYPES_BY_NAME[dtype_name]
            # Each view has a storage of its own, because `deepcopy` and `torch.save` copy the whole storage.
            region = data.untyped_storage()[offset : offset + math.prod(shape) * dtype.itemsize]
            tensors.setdefault(key, {})[name] = data.new_empty(0, dtype=dtype).set_(region).view(shape)
        return unflatten_state(structure.encode(), tensors)

    def send(self, group: Group, to: int, on_chunk: Callable[[], None] = lambda: None) -> None:
        """Send the contents to a rank that calls `receive`."""
        label = self.label
        assert label is not None
        group.send(torch.tensor(astuple(label), device="cpu"), to)
        send_buffer(self._map(label.total_bytes), group, to, on_chunk)

    def receive(self, group: Group, src_rank: int, on_chunk: Callable[[], None] = lambda: None) -> None:
        """Replace the contents with those of another rank's buffer. Raises TransferError if they arrive damaged."""
        fields = torch.zeros(_LABEL.size // 8, dtype=torch.int64, device="cpu")
        group.receive(fields, src_rank)
        label = Label(*fields.tolist())
        self.label = None
        recv_buffer(self._map(label.total_bytes), group, src_rank, on_chunk)
        self.label = label

    def release(self) -> None:
        """Empty the buffer and return its memory. Truncating the file instead would crash a reader of old views."""
        self.label = None
        with mmap.mmap(self._fd, 0) as memory:
            memory.madvise(mmap.MADV_REMOVE)

    def _map(self, size: int) -> Tensor:
        """Return the contents as a uint8 tensor of shape (size,)."""
        if self._memory is None or len(self._memory) < size:
            length = size + -size % _GROWTH_BYTES
            os.ftruncate(self._fd, max(os.fstat(self._fd).st_size, mmap.PAGESIZE + length))
            self._memory = mmap.mmap(self._fd, length, offset=mmap.PAGESIZE)
        return torch.frombuffer(self._memory, dtype=torch.uint8, count=size)
