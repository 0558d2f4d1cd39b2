"""`DeferredState`: reads the large tensors of a snapshot after its sync point, and proves that none had changed.

Each deferred tensor is hashed at the sync point, and the bytes that were copied must have the same digest. Reading the
live tensor again would miss a write that has been undone.

Version counters would miss writes through `.data` and NumPy, and samples would miss writes to a few rows.
"""

from __future__ import annotations

import errno
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.recovery.snapshots.schedule import Blocker
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.deferred_reads import DeferredRead, DeferredReads
from disttrain_runtime.serialization.digests import SMALL_BYTES, compress_part, hash_bytes, hash_contents
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.non_finite import sum_chunk
from disttrain_runtime.serialization.packed import FlatState, Name, PackedState
from disttrain_runtime.system.buffers import view_bytes

MAX_IMMEDIATE_BYTES = 64 * 1024 * 1024
"""How much is copied at the sync point, into further host memory. With more, training waits for the whole copy."""
DEVICE_RESERVE_BYTES = 256 * 1024 * 1024
"""The free memory of a GPU that the copy needs during the passes, with a margin of as much again."""
_CHECKED_BYTES = 512 * 1024
"""A block of this size stays in the CPU's cache from its read to its sum."""


class TensorSelector:
    """Chooses the tensors that are read after the sync point. It does not keep their memory alive."""

    def __init__(self) -> None:
        self._addresses: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._excluded: WeakSet[Any] = WeakSet()

    def select(self, state: FlatState) -> set[Name]:
        """Return the large tensors whose memory is where it was when last seen, and has not been excluded.

        A copy would keep the old memory of any other tensor in use, which the script may need.
        """
        storages = {name: each.untyped_storage() for name, each in state.tensors.items() if each.nbytes > SMALL_BYTES}
        earlier = self._addresses.copy()  # Some state alternates between two buffers, as residuals do.
        self._addresses.update({storage: storage.data_ptr() for storage in storages.values()})
        return {
            n for n, each in storages.items() if earlier.get(each) == each.data_ptr() and each not in self._excluded
        }

    def exclude(self, tensors: Iterable[Tensor]) -> None:
        """Stop selecting the memory of some tensors, which have failed a check in the background."""
        self._excluded.update(tensor.untyped_storage() for tensor in tensors)

    def clear_exclusions(self) -> None:
        """Undo all calls of `exclude`."""
        self._excluded.clear()


def find_blocker(state: FlatState, unread: Collection[Name]) -> Blocker:
    """Return why training must wait for the copy, given the tensors that need not be copied at the sync point."""
    if sum(tensor.nbytes for name, tensor in state.tensors.items() if name not in unread) > MAX_IMMEDIATE_BYTES:
        return Blocker.EARLY_CHANGES
    is_full = any(torch.cuda.mem_get_info(gpu)[0] < DEVICE_RESERVE_BYTES for gpu in _list_gpus(state))
    return Blocker.DEVICE_MEMORY if is_full else Blocker.NONE


def _list_gpus(state: FlatState) -> set[torch.device]:
    return {tensor.device for tensor in state.tensors.values() if tensor.is_cuda}


@dataclass(slots=True, eq=False)
class _Guarded:
    """One deferred tensor.

    Attributes:
        read: Its digest at the sync point, and whether its values must be finite.
        copies: Each file to which it has been written, with the offset.
    """

    tensor: Tensor
    read: DeferredRead = field(default_factory=DeferredRead)
    copies: list[tuple[StateFile, int]] = field(default_factory=list)


class DeferredState:
    """The tensors of one snapshot. Create it at the sync point, and call its methods in the order of their definition.

    Args:
        state: The live state. `fetch` replaces the tensors that are neither deferred nor omitted by their copies.
        deferred: The tensors that are read later, or None if training waits for the whole copy.
        omitted: The tensors that are not copied, but whose digests a check may need.
        device: The device on which this rank trains.

    Attributes:
        rejected: The tensors that have changed too early or are not finite, as far as is known.
    """

    def __init__(
        self, state: FlatState, deferred: Collection[Name] | None, omitted: Collection[Name], device: torch.device
    ) -> None:
        self._state = state
        self._device = device
        self._gpus = _list_gpus(state)
        self._writes: list[tuple[Any, ...]] = []
        """The arguments of `_finish_write` for each `write`."""
        self._guarded: dict[Hashable, _Guarded] = {}
        self._reads: dict[Name, DeferredRead] = {}
        self.rejected: list[Tensor] = []
        unguarded = {}
        for name, tensor in state.tensors.items():
            if deferred is not None and name in deferred and (tensor.is_cpu or name not in omitted):
                guarded = self._guarded.setdefault(_identify(tensor), _Guarded(tensor))
                self._reads[name] = guarded.read
            elif name not in omitted and tensor.numel():
                unguarded[name] = tensor
        copied = unguarded if deferred is not None else {}
        self._copies = list(copied), HostCopy([each.clone() if each.is_cpu else each for each in copied.values()])
        self._hash({name: tensor for name, tensor in unguarded.items() if tensor.nbytes > SMALL_BYTES})

    def _hash(self, unguarded: Mapping[Name, Tensor]) -> None:
        self._reads |= {name: DeferredRead() for name in unguarded}
        hashed = [(each.read, each.tensor) for each in self._guarded.values()]
        hashed += [(self._reads[name], tensor) for name, tensor in unguarded.items()]
        for (read, _), digest in zip(hashed, hash_contents([tensor for _, tensor in hashed]), strict=True):
            read.digest = digest

    def list_reads(self) -> DeferredReads:
        """Return the argument for `defer_reads`."""
        later = (each for each in self._guarded.values() if each.tensor.is_cpu and each.tensor.is_contiguous())
        return {(each.tensor.data_ptr(), each.tensor.nbytes): each.read for each in later}

    def list_storages(self) -> list[torch.UntypedStorage]:
        """Return the memory that must not be freed until `finish_writes` has returned."""
        return [tensor.untyped_storage() for tensor in self._state.tensors.values() if tensor.nbytes > SMALL_BYTES]

    # The background thread, while the optimizer must wait

    @contextmanager
    def use_own_stream(self) -> Iterator[None]:
        """Keep the copies inside the block from waiting for the kernels of the next step."""
        if self._device.type == "cuda":
            torch.cuda.set_device(self._device)
        with ExitStack() as stack:
            for stream in map(_create_stream, self._gpus):
                stack.enter_context(torch.cuda.stream(stream))
                stack.callback(stream.synchronize)  # An unfinished write must not reach the file during the next one.
            yield

    def fetch(self) -> None:
        """Put the copies from the sync point into the state."""
        names, copy = self._copies
        self._state.tensors.update(zip(names, copy.read(), strict=True))

    def write(self, file: StateFile, packed: PackedState, on_chunk: Callable[[], None]) -> None:
        """Do as `StateFile.start_write`. Afterward, only the streams of the GPUs still read live tensors."""
        places = {offset: self._guarded.get(_identify(tensor)) for offset, tensor in packed.tensors if tensor.numel()}
        summaries: defaultdict[int, list[Tensor]] = defaultdict(list)

        def stage(offset: int, block: Tensor) -> Tensor:
            if block.is_cpu or places[offset] is None:
                return block
            staged = block.clone(memory_format=torch.contiguous_format)
            summaries[offset].append(compress_part(staged))
            return staged

        finish = file.start_write(packed, on_chunk, stage)
        self._writes.append((file, finish, places, summaries))

    def record_events(self) -> dict[torch.device, Any]:
        """Return an event for each GPU, after which the writes so far no longer read its tensors."""
        return {gpu: _create_stream(gpu).record_event() for gpu in self._gpus}

    def finish_writes(self) -> None:
        """Wait for the copies from the GPUs, and check them. The others are checked in `check`.

        Raises:
            OSError: A direct copy has not reached its file.
        """
        for write in self._writes:
            self._finish_write(*write)

    def _finish_write(
        self,
        file: StateFile,
        finish: Callable[[], bool],
        places: Mapping[int, _Guarded | None],
        summaries: Mapping[int, list[Tensor]],
    ) -> None:
        fetched = HostCopy([torch.cat(pieces) for pieces in summaries.values()])
        if not finish():
            raise OSError(errno.EIO, "a direct copy from the GPU has not reached the file of a snapshot")
        digests = dict(zip(summaries, map(hash_bytes, fetched.read()), strict=True))
        for offset, guarded in places.items():
            if guarded is not None and guarded.tensor.is_cpu:
                guarded.copies.append((file, offset))
            elif guarded is not None and digests[offset] != guarded.read.digest:
                self.rejected.append(guarded.tensor)

    # The background thread, while training goes on

    def check(self, on_chunk: Callable[[], None]) -> None:
        """Read the copies of the CPU tensors, and add those that differ or are not finite to `rejected`."""
        buffer = torch.empty(_CHECKED_BYTES, dtype=torch.uint8, device="cpu")
        for each in self._guarded.values():
            for file, offset in each.copies:
                digest, is_finite = _inspect_copy(
                    file, offset, each.tensor.nbytes, each.read.finite_dtype, buffer, on_chunk
                )
                if digest != each.read.digest or not is_finite:
                    self.rejected.append(each.tensor)

    def get_digest(self, name: Name) -> bytes:
        """Return the result of `hash_contents` for a tensor above `SMALL_BYTES`, as it was at the sync point."""
        return self._reads[name].digest


def _identify(tensor: Tensor) -> Hashable:
    """Return a key like `identify_bytes` that stays the same if the storage moves to other memory."""
    layout = tensor.nbytes if tensor.is_contiguous() else (tensor.dtype, tensor.shape, tensor.stride())
    return id(tensor.untyped_storage()), tensor.storage_offset() * tensor.element_size(), layout


def _inspect_copy(
    file: StateFile, offset: int, size: int, dtype: torch.dtype | None, buffer: Tensor, on_chunk: Callable[[], None]
) -> tuple[bytes, bool]:
    """Return the digest of some bytes of a file, and whether they are finite as values of `dtype`, if that is given."""
    digest, is_finite, data = xxhash.xxh3_64(), True, view_bytes(buffer)
    for start in range(0, size, len(data)):
        length = min(len(data), size - start)
        file.read_bytes(data[:length], offset + start)
        digest.update(data[:length])
        if dtype is not None:
            is_finite &= math.isfinite(sum_chunk(buffer[:length].view(dtype)).item())
        on_chunk()
    return digest.digest(), is_finite


@cache
def _create_stream(device: torch.device) -> Any:
    """Return the same stream each time, because the caching allocator keeps separate memory for each."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
