"""Copies a state into the files of a checkpoint, in host memory. Training waits only for this part of a save."""

from __future__ import annotations

import json
import mmap
from collections.abc import Collection, Mapping
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_contract.checkpoint_files import (
    STATIC_PREFIX,
    STRUCTURE_PREFIX,
    TENSORS_SUFFIX,
    name_digests_file,
    name_frozen_file,
)
from disttrain_runtime.checkpoint.sharing import SnapshotFile
from disttrain_runtime.serialization.digests import flatten_to_bytes
from disttrain_runtime.serialization.frozen import FrozenTensors, digest_each
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.serialization.tensor_file import compute_layout
from disttrain_runtime.system.buffers import view_bytes


class SnapshotBuffers:
    """One buffer for each file. They are reused, because faulting in fresh pages costs four times as much as a copy."""

    def __init__(self) -> None:
        self._buffers: dict[str, tuple[mmap.mmap, str]] = {}
        """The memory of each file, and the version that it holds if the file is shared."""
        self._frozen: dict[tuple[str, str, torch.Size], str | None] = {}
        """The last digest of each frozen tensor by key, name and shape, or None if it was seen to change."""

    def capture(
        self, state: Mapping[str, Any], frozen: FrozenTensors, *, shard: int | None = None, is_stable: bool = False
    ) -> dict[str, SnapshotFile]:
        """Return the files by name. They are valid until the next call.

        Args:
            state: A nested state dict. Each top-level key with tensors becomes one file.
            frozen: The tensors that go into shared files, which are copied only if they have changed.
            shard: This rank, if several ranks contribute to the checkpoint.
            is_stable: Whether the tensors are on the CPU and stay as they are, so that the files can refer to them.

        Raises:
            TaskError: The state has a value that a checkpoint cannot hold.
        """
        structure, groups = flatten_state(state, merge_tied=True)
        files = {f"{STRUCTURE_PREFIX}{'' if shard is None else f'_{shard}'}.json": SnapshotFile([structure])}
        for key, tensors in groups.items():
            if digests := self._digest_frozen(key, tensors, frozen.get(key, {})):
                index = json.dumps(digests).encode()
                shared = {name: tensors.pop(name) for name in digests}
                name = name_frozen_file(key)
                files[name] = self._capture_file(name, shared, is_stable, xxhash.xxh3_128_hexdigest(index))
                files[name_digests_file(key)] = SnapshotFile([index])
            files[key + TENSORS_SUFFIX] = self._capture_file(key + TENSORS_SUFFIX, tensors, is_stable)
        self._buffers = {name: buffer for name, buffer in self._buffers.items() if name in files and not is_stable}
        return files

    def record_frozen(self, state: Mapping[str, Any], frozen: FrozenTensors) -> None:
        """Take the digests by which `capture` finds that a tensor only seemed frozen. Raises like `capture`."""
        for key, tensors in flatten_state(state, merge_tied=True)[1].items():
            compute_layout(tensors)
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

    def _capture_file(
        self, name: str, tensors: Mapping[str, Tensor], is_stable: bool, version: str = ""
    ) -> SnapshotFile:
        layout = compute_layout(tensors)
        entries = [entry for entry in layout.entries if entry.bytes]
        if is_stable or not entries:
            views = [view_bytes(flatten_to_bytes(tensors[entry.name])) for entry in entries]
            return SnapshotFile([layout.header, *views], version)
        memory, held = self._buffers.pop(name, (None, ""))
        if memory is None or len(memory) != layout.bytes:
            memory, held = mmap.mmap(-1, layout.bytes), ""
        if not version or held != version:
            flat = torch.frombuffer(memory, dtype=torch.uint8)
            for entry in entries:
                region = flat[entry.offset : entry.offset + entry.bytes]
                region.view(entry.dtype).view(entry.shape).copy_(tensors[entry.name])
        self._buffers[name] = memory, version
        return SnapshotFile([layout.header, memoryview(memory)], version)


def make_static_files(contents: Mapping[str, bytes]) -> dict[str, SnapshotFile]:
    """Return files that all checkpoints share and that a restore ignores, such as a model's configuration."""
    return {
        STATIC_PREFIX + name: SnapshotFile([data], xxhash.xxh3_128_hexdigest(data)) for name, data in contents.items()
    }
