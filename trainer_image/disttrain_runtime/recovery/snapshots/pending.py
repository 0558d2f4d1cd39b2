"""`PendingCopy`: lets a checkpoint be described while its snapshot is still being copied in the background.

The thread that writes the checkpoint waits for the copy. If that is discarded, so is the checkpoint, because the review
of its state has not passed.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor
from typing_extensions import override

from disttrain_runtime.checkpoint.sharing import LazyPart
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS, MAX_COPIED_BYTES, copy_to_host
from disttrain_runtime.recovery.snapshots.source import ReadableCopy, SnapshotSource
from disttrain_runtime.recovery.snapshots.state_file import Region
from disttrain_runtime.serialization.packed import Name
from disttrain_runtime.serialization.parts import identify_bytes


class PendingCopy:
    """The outcome of one snapshot in the background, which is equal on all ranks. It refers to no live tensor."""

    def __init__(self) -> None:
        self._ended = threading.Event()
        self._regions: Mapping[Name, Region] | None = None

    def end(self, regions: Mapping[Name, Region] | None) -> None:
        """Record the place of each tensor, or None if the copy cannot be used. The thread of the copy calls this."""
        self._regions = regions
        self._ended.set()

    def is_discarded(self) -> bool:
        """Return whether the copy has ended without a snapshot from which a checkpoint can be written."""
        return self._ended.is_set() and self._regions is None

    def wait(self) -> Mapping[Name, Region]:
        """Wait for the copy, and return the place of each tensor. Raises OSError with ECANCELED if it is discarded."""
        self._ended.wait()
        if self._regions is None:
            raise OSError(errno.ECANCELED, "the snapshot of this step was discarded")
        return self._regions

    def open_source(
        self, tensors: Mapping[Name, Tensor], omitted: Collection[Name], is_cancelled: Callable[[], bool]
    ) -> SnapshotSource:
        """Return the future copies of the live tensors, given the names of those that the snapshot leaves out."""
        keys = {name: identify_bytes(tensor) for name, tensor in tensors.items()}
        regions = {key: _PendingRegion(self, name) for name, key in keys.items() if name not in omitted}
        return _PendingSource(regions, {keys[name] for name in omitted}, is_cancelled)


@dataclass(frozen=True, slots=True)
class _PendingRegion:
    copy: PendingCopy
    name: Name

    def read(self, start: int, size: int) -> bytes | None:
        return self.copy.wait()[self.name].read(start, size)


class _PendingSource(SnapshotSource):
    """Copies its first tensors at once, because a rank with small files reads them before training goes on."""

    def __init__(
        self, regions: Mapping[Hashable, ReadableCopy], frozen: Collection[Hashable], is_cancelled: Callable[[], bool]
    ) -> None:
        super().__init__(regions, frozen, is_cancelled)
        self._room = MAX_COPIED_BYTES

    @override
    def build_parts(self, tensors: Sequence[Tensor], *, is_frozen: bool = False) -> list[LazyPart]:
        if sum(tensor.nbytes for tensor in tensors) > MAX_COPIED_BYTES:  # The thread will write all of the files.
            self._room = 0
        return super().build_parts(tensors, is_frozen=is_frozen)

    @override
    def build_part(self, tensor: Tensor, *, is_frozen: bool = False) -> LazyPart:
        if tensor.nbytes > self._room:
            return super().build_part(tensor, is_frozen=is_frozen)
        self._room -= tensor.nbytes
        return LIVE_TENSORS.build_part(copy_to_host(tensor))
