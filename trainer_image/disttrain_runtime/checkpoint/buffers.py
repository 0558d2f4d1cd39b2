"""Copies the training state into reusable shared memory. This copy is the only part of a save that stalls training.

State that changes only in the optimizer step (two thirds of the total with Adam) can be deferred: a thread copies it
while the next step computes gradients. `Saver` passes the resulting `Snapshot` to the writer process.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from threading import Thread
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_contract.checkpoint_files import STATIC_PREFIX, TENSORS_SUFFIX, name_digests_file, name_frozen_file
from disttrain_runtime.checkpoint.snapshot import STRUCTURE, SharedMemory, Snapshot, SnapshotFile
from disttrain_runtime.serialization.frozen import FrozenTensors, digest_each, identify_view
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.serialization.tensor_file import FileLayout, compute_layout
from disttrain_runtime.torch_compat.tensors import get_version

logger = logging.getLogger(__name__)

TensorCopy = tuple[Tensor, Tensor]
"""A (destination, source) pair."""
PARALLEL_COPY_BYTES = 16 * 1024 * 1024
"""Copies of this size take milliseconds, which justifies the 0.1 ms that a second thread needs to start."""


@dataclass(frozen=True, slots=True)
class Constants:
    """What is expected to be equal in all checkpoints. See the methods of `CheckpointableState`."""

    frozen: FrozenTensors
    static_files: Mapping[str, bytes]


NO_CONSTANTS = Constants({}, {})


class ExistingCopy:
    """Tensors that have just been copied to shared memory for another purpose, so that a snapshot can refer to them.

    The owner must not change that memory until the snapshot has been written.
    """

    def __init__(self, memory: SharedMemory, tensors: Sequence[tuple[int, Tensor]]) -> None:
        """Take each original tensor with the offset of its contiguous copy in `memory`."""
        self.memory = memory
        self._tensors = tensors  # Otherwise a new tensor could get the address of a temporary one.
        self._offsets = {view: offset for offset, tensor in tensors if (view := identify_view(tensor)) is not None}

    def find_offset(self, tensor: Tensor) -> int | None:
        """Return where the copy of a tensor starts, or None if there is none."""
        return self._offsets.get(identify_view(tensor))


class StateChangedError(Exception):
    """A tensor was modified while it was being copied in the background."""


class SnapshotBuffers:
    """One shared memory buffer per checkpoint file, with the same layout as the file.

    Buffers are reused between saves, because faulting in fresh pages costs four times as much as the copy.
    """

    def __init__(self) -> None:
        self._buffers: dict[str, _Buffer] = {}
        self._frozen: dict[tuple[str, str, torch.Size], str | None] = {}
        """The last digest of each frozen tensor by key, name and shape, or None if it was seen to change."""

    def capture(
        self,
        state: Mapping[str, Any],
        deferred_keys: Collection[str] = (),
        eager_tensors: Iterable[Tensor] = (),
        constants: Constants = NO_CONSTANTS,
        existing: ExistingCopy | None = None,
    ) -> Capture:
        """Copy the state into the buffers, which invalidates the previous snapshot.

        Args:
            state: A nested state dict. Each top-level key with tensors becomes one file.
            deferred_keys: Top-level keys to copy in the background. Their tensors must not change until
                `Capture.finish` returns. All other tensors may change as soon as this method returns.
            eager_tensors: Tensors under `deferred_keys` that are copied immediately.
            constants: What goes into shared files, which are copied only if they have changed.
            existing: Tensors that need neither a buffer nor a copy.
        """
        structure, groups = flatten_state(state, merge_tied=True)
        eager_pointers = {tensor.data_ptr() for tensor in eager_tensors}
        on_gpu = any(t.is_cuda for tensors in groups.values() for t in tensors.values())
        files = {STRUCTURE: SnapshotFile(structure)}
        for name, data in constants.static_files.items():
            files[STATIC_PREFIX + name] = self._capture_static(STATIC_PREFIX + name, data)
        immediate: list[TensorCopy] = []
        deferred: list[TensorCopy] = []
        for key, tensors in groups.items():
            if digests := self._digest_frozen(key, tensors, constants.frozen.get(key, {})):
                files |= self._capture_frozen(key, {name: tensors.pop(name) for name in digests}, digests, existing)
            name = key + TENSORS_SUFFIX
            files[name], layout = _plan_file(tensors, existing)
            if layout.bytes:
                buffer = self._get_buffer(name, layout.bytes, pinned=on_gpu)
                can_defer = key in deferred_keys and not on_gpu  # GPU copies are fast and need no thread.
                for destination, tensor in _plan_copies(layout, tensors, buffer.flat):
                    (deferred if can_defer and tensor.data_ptr() not in eager_pointers else immediate).append(
                        (destination, tensor)
                    )
                files[name] = replace(files[name], body=buffer.memory)
        # Shard files are named by rank, which can change.
        for name in self._buffers.keys() - {name for name, file in files.items() if file.body is not None}:
            self._buffers.pop(name).close()
        if on_gpu:
            _copy(immediate)
            for device in {tensor.device for _, tensor in immediate if tensor.is_cuda}:
                torch.cuda.synchronize(device)
        else:
            _copy_in_parallel(immediate)
        return Capture(Snapshot(files), deferred)

    def release(self) -> None:
        """Free all buffers."""
        while self._buffers:
            self._buffers.popitem()[1].close()

    def record_frozen(self, state: Mapping[str, Any], frozen: FrozenTensors) -> None:
        """Take the digests by which a later `capture` finds that a tensor only seemed frozen. Nothing is copied."""
        for key, tensors in flatten_state(state, merge_tied=True)[1].items():
            self._digest_frozen(key, tensors, frozen.get(key, {}))

    def _digest_frozen(self, key: str, tensors: Mapping[str, Tensor], names: Collection[str]) -> dict[str, str]:
        """Return the digests of the named tensors, except for those that have ever changed between two captures.

        Otherwise one such tensor, for example a moving average, would make every save write all the others.
        """
        slots = {name: (key, name, tensor.shape) for name, tensor in tensors.items() if name in names}
        digests = digest_each({n: tensors[n] for n, slot in slots.items() if self._frozen.get(slot, "") is not None})
        for name, digest in digests.items():
            self._frozen[slots[name]] = digest if self._frozen.get(slots[name], digest) == digest else None
        return {name: digest for name, digest in digests.items() if self._frozen[slots[name]]}

    def _capture_frozen(
        self, key: str, tensors: Mapping[str, Tensor], digests: Mapping[str, str], existing: ExistingCopy | None
    ) -> dict[str, SnapshotFile]:
        name = name_frozen_file(key)
        file, layout = _plan_file(tensors, existing)
        index = json.dumps(digests).encode()
        version = xxhash.xxh3_128_hexdigest(index)
        memory = None
        if layout.bytes:
            buffer = self._get_buffer(name, layout.bytes, pinned=False)
            if buffer.version != version or file.borrowed is not None:
                buffer.version = ""
                for destination, tensor in _plan_copies(layout, tensors, buffer.flat):
                    destination.copy_(tensor)
                buffer.version = version if file.borrowed is None else ""
            memory = buffer.memory
        return {name: replace(file, body=memory, version=version), name_digests_file(key): SnapshotFile(index)}

    def _capture_static(self, name: str, data: bytes) -> SnapshotFile:
        if not data:
            return SnapshotFile(b"")
        buffer = self._get_buffer(name, len(data), pinned=False)
        if not buffer.version:
            buffer.memory.map[:] = data
            buffer.version = xxhash.xxh3_128_hexdigest(data)
        return SnapshotFile(b"", buffer.memory, buffer.version)

    def _get_buffer(self, name: str, size: int, *, pinned: bool) -> _Buffer:
        buffer = self._buffers.get(name)
        if buffer is None or buffer.flat.numel() != size:
            if buffer is not None:
                buffer.close()
            buffer = self._buffers[name] = _Buffer(size, pinned=pinned)
        return buffer


class Capture:
    """A snapshot whose deferred tensors may still be being copied."""

    def __init__(self, snapshot: Snapshot, deferred: Sequence[TensorCopy] = ()) -> None:
        self._snapshot = snapshot
        self._deferred = deferred
        self._initial_versions = self._read_versions()
        self._error: BaseException | None = None
        self._thread = Thread(target=self._copy, name="checkpoint-copy", daemon=True) if deferred else None
        if self._thread is not None:
            self._thread.start()  # Tensor copies release the GIL.

    def finish(self) -> Snapshot:
        """Wait for the background copy and return the snapshot.

        Raises:
            StateChangedError: A deferred tensor was modified, so the snapshot may mix two steps.
        """
        if self._thread is not None:
            self._thread.join()
        if self._error is not None:
            raise self._error
        if self._read_versions() != self._initial_versions:
            raise StateChangedError("the task modified the optimizer's state outside of optimizer.step() during a save")
        return self._snapshot

    def _copy(self) -> None:
        try:
            _copy(self._deferred)
        except BaseException as error:
            self._error = error

    def _read_versions(self) -> list[int]:
        """Return torch's in-place modification counters of the deferred tensors."""
        return [get_version(tensor) for _, tensor in self._deferred]


class _Buffer:
    """Shared memory viewed as a flat uint8 tensor."""

    def __init__(self, size: int, *, pinned: bool) -> None:
        self.memory = SharedMemory.create(size)
        # Zeroing faults the pages in now, instead of during a save.
        self.flat = torch.frombuffer(self.memory.map, dtype=torch.uint8).zero_()
        self.version = ""
        """The version of the shared file that this buffer holds, if it holds one."""
        self._pinned = pinned and _try_pin(self.flat)

    def close(self) -> None:
        if self._pinned:
            torch.cuda.check_error(_cuda().cudaHostUnregister(self.flat.data_ptr()))
        del self.flat
        self.memory.close()


def _try_pin(flat: Tensor) -> bool:
    """Pin memory, which lets a GPU copy into it faster, and return whether that was possible."""
    if code := int(_cuda().cudaHostRegister(flat.data_ptr(), flat.nbytes, 0)):
        logger.warning("a checkpoint buffer cannot be pinned (CUDA error %d), so saving takes longer", code)
        with suppress(RuntimeError):  # The next kernel raises the same error, which torch cannot clear otherwise.
            torch.ones(1, device="cuda")
    return not code


def _cuda() -> Any:
    return torch.cuda.cudart()  # type: ignore[no-untyped-call]


def _plan_file(tensors: Mapping[str, Tensor], existing: ExistingCopy | None) -> tuple[SnapshotFile, FileLayout]:
    """Return a file without its body, and the layout of that body, which leaves out the tensors of `existing`."""
    layout = compute_layout(tensors)
    if existing is None:
        return SnapshotFile(layout.header), layout
    regions = []
    missing = []
    end = 0
    for entry in layout.entries:
        if (offset := existing.find_offset(tensors[entry.name])) is not None:
            regions.append((True, offset, entry.bytes))
        elif entry.bytes:
            regions.append((False, end, entry.bytes))
            missing.append(replace(entry, offset=end))
            end += entry.bytes
    return SnapshotFile(layout.header, borrowed=existing.memory, regions=regions), FileLayout(b"", tuple(missing), end)


def _plan_copies(layout: FileLayout, tensors: Mapping[str, Tensor], flat: Tensor) -> list[TensorCopy]:
    """Pair each tensor with its destination view in the file's buffer."""
    return [
        (flat[entry.offset : entry.offset + entry.bytes].view(entry.dtype).view(entry.shape), tensors[entry.name])
        for entry in layout.entries
        if entry.bytes
    ]


def _copy(copies: Iterable[TensorCopy]) -> None:
    for destination, tensor in copies:
        destination.copy_(tensor, non_blocking=True)


def _copy_in_parallel(copies: list[TensorCopy]) -> None:
    """Copy with two threads, because one core does not saturate the memory bus.

    Both threads consume the same iterator, so the calling thread does all the work if no other core is free.
    """
    remaining = iter(copies)
    if torch.get_num_threads() > 1 or sum(destination.nbytes for destination, _ in copies) < PARALLEL_COPY_BYTES:
        _copy(remaining)
        return
    with ThreadPoolExecutor(1, "checkpoint-copy") as pool:
        future = None
        with suppress(RuntimeError):  # The save must succeed even if no thread can be started.
            future = pool.submit(_copy, remaining)
        _copy(remaining)
        if future is not None:
            future.result()
