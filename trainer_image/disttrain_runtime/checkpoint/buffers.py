"""A copy of the state at one step, in memory that is used again and again: all that training has to wait for.

And not for all of that: what only an update changes (the optimizer's state, two thirds with Adam) is copied on a thread
while the next step computes its gradients.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Thread
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.snapshot import STRUCTURE, SUFFIX, SharedMemory, Snapshot, SnapshotFile
from disttrain_runtime.checkpoint.structure import flatten_state
from disttrain_runtime.checkpoint.tensor_file import Layout, lay_out

Copy = tuple[Tensor, Tensor]
"""Where to, and what."""
SHARED_FROM = 16 * 1024 * 1024
"""Bytes that are worth a second thread: milliseconds of copying, where its start takes a tenth of one."""


class ChangedError(Exception):
    """State changed while it was copied."""


class SnapshotBuffers:
    """One block per file, laid out like the file. Made and touched once: a page fault costs four times a copy."""

    def __init__(self) -> None:
        self._held: dict[str, _Buffer] = {}

    def capture(
        self, state: Mapping[str, Any], quiet: Collection[str] = (), restless: Iterable[Tensor] = ()
    ) -> Capture:
        """Copy the state. When this returns, training may change its tensors, but for those of the quiet top-level keys that are
        not `restless`: they are copied beside it, until `Capture.finish`."""
        structure, groups = flatten_state(state)
        places = {tensor.data_ptr() for tensor in restless}
        on_gpu = any(t.is_cuda for tensors in groups.values() for t in tensors.values())
        files = {STRUCTURE: SnapshotFile(structure)}
        now: list[Copy] = []
        later: list[Copy] = []
        for key, tensors in groups.items():
            name, layout = f"{key}{SUFFIX}", lay_out(tensors)
            files[name] = SnapshotFile(layout.header)
            if layout.bytes:
                buffer = self._buffer(name, layout.bytes, pinned=on_gpu)
                waits = key in quiet and not on_gpu  # a GPU copies by itself, and fast
                for place, tensor in _placed(layout, tensors, buffer.flat):
                    (later if waits and tensor.data_ptr() not in places else now).append((place, tensor))
                files[name] = SnapshotFile(layout.header, buffer.block)
        for name in self._held.keys() - files.keys():  # of a rank that had another number
            self._held.pop(name).close()
        if on_gpu:
            _copy(now)
            torch.cuda.synchronize()
        else:
            _copy_in_haste(now)
        return Capture(Snapshot(files), later)

    def release(self) -> None:
        """Give the memory back."""
        while self._held:
            self._held.popitem()[1].close()

    def _buffer(self, name: str, size: int, *, pinned: bool) -> _Buffer:
        present = self._held.get(name)
        if present is None or present.flat.numel() != size:
            if present is not None:
                present.close()
            present = self._held[name] = _Buffer(size, pinned=pinned)
        return present


class Capture:
    """A snapshot, perhaps with a part that is still being copied."""

    def __init__(self, snapshot: Snapshot, later: Sequence[Copy] = ()) -> None:
        self._snapshot, self._later = snapshot, later
        self._before = self._versions()
        self._error: BaseException | None = None
        self._thread = Thread(target=self._copy, name="checkpoint-copy", daemon=True) if later else None
        if self._thread is not None:
            self._thread.start()  # the interpreter's lock is free while a tensor is copied

    def finish(self) -> Snapshot:
        """Wait for the rest. Raises ChangedError when it was changed meanwhile: the copy is no state of any step."""
        if self._thread is not None:
            self._thread.join()
        if self._error is not None:
            raise self._error
        if self._versions() != self._before:
            raise ChangedError("what only an update should change was changed before it")
        return self._snapshot

    def _copy(self) -> None:
        try:
            _copy(self._later)
        except BaseException as error:
            self._error = error

    def _versions(self) -> list[int]:
        """torch counts the changes of each tensor in place."""
        return [tensor._version for _, tensor in self._later]


class _Buffer:
    """A block as a tensor."""

    def __init__(self, size: int, *, pinned: bool) -> None:
        self.block = SharedMemory.make(size)
        self.flat = torch.frombuffer(self.block.map, dtype=torch.uint8).zero_()  # the faults come here, not in a save
        self._pinned = pinned
        if pinned:  # the GPU copies by itself into memory that cannot move
            torch.cuda.check_error(_cuda().cudaHostRegister(self.flat.data_ptr(), size, 0))

    def close(self) -> None:
        if self._pinned:
            torch.cuda.check_error(_cuda().cudaHostUnregister(self.flat.data_ptr()))
        del self.flat
        self.block.close()


def _cuda() -> Any:
    return torch.cuda.cudart()  # type: ignore[no-untyped-call]


def _placed(layout: Layout, tensors: Mapping[str, Tensor], flat: Tensor) -> list[Copy]:
    """Each with its place in the file's memory."""
    return [
        (flat[slot.offset : slot.offset + slot.bytes].view(slot.dtype).view(slot.shape), tensors[slot.name])
        for slot in layout.slots
        if slot.bytes
    ]


def _copy(copies: Iterable[Copy]) -> None:
    for place, tensor in copies:
        place.copy_(tensor, non_blocking=True)


def _copy_in_haste(copies: list[Copy]) -> None:
    """Training waits, and one core does not fill the bus. Two threads take from one list: where no core is free, this one does it all."""
    left = iter(copies)
    if torch.get_num_threads() > 1 or sum(place.nbytes for place, _ in copies) < SHARED_FROM:
        _copy(left)
        return
    with ThreadPoolExecutor(1, "checkpoint-copy") as beside:
        helped = None
        with suppress(RuntimeError):  # no room for a thread, and this may be the last save
            helped = beside.submit(_copy, left)
        _copy(left)
        if helped is not None:
            helped.result()
