"""Divides the state of a `Task` into the files of a checkpoint."""

from __future__ import annotations

import json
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
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS, TensorSource
from disttrain_runtime.serialization.digests import digest_each
from disttrain_runtime.serialization.frozen import FrozenTensors
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.serialization.tensor_file import compute_layout


class TaskFiles:
    """Remembers from one checkpoint to the next which tensors are really frozen."""

    def __init__(self) -> None:
        self._frozen: dict[tuple[str, str, torch.Size], str | None] = {}
        """The last digest of each frozen tensor by key, name and shape, or None if it was seen to change."""

    def capture(
        self,
        state: Mapping[str, Any],
        frozen: FrozenTensors,
        *,
        shard: int | None = None,
        source: TensorSource = LIVE_TENSORS,
    ) -> dict[str, CheckpointFile]:
        """Return the files by name. Their tensors are read when they are written.

        Args:
            state: A nested state dict. Each top-level key with tensors becomes one file.
            frozen: The tensors that go into shared files, which are written only if they have changed.
            shard: This rank, if several ranks contribute to the checkpoint.
            source: Reads the tensors.

        Raises:
            TaskError: The state has a value that a checkpoint cannot hold.
        """
        structure, groups = flatten_state(state, merge_tied=True)
        files = {f"{STRUCTURE_PREFIX}{'' if shard is None else f'_{shard}'}.json": CheckpointFile([structure])}
        for key, tensors in groups.items():
            if digests := self._digest_frozen(key, tensors, frozen.get(key, {})):
                index = json.dumps(digests).encode()
                shared = {name: tensors.pop(name) for name in digests}
                name = name_frozen_file(key)
                files[name] = source.build_file(shared, xxhash.xxh3_128_hexdigest(index))
                files[name_digests_file(key)] = CheckpointFile([index])
            files[key + TENSORS_SUFFIX] = source.build_file(tensors)
        return files

    def record_frozen(self, state: Mapping[str, Any], frozen: FrozenTensors) -> None:
        """Take the digests by which `capture` finds that a tensor only seemed frozen. Raises like `capture`."""
        for key, tensors in flatten_state(state, merge_tied=True)[1].items():
            compute_layout(tensors)
            self._digest_frozen(key, tensors, frozen.get(key, {}))

    def _digest_frozen(self, key: str, tensors: Mapping[str, Tensor], names: Collection[str]) -> dict[str, str]:
        """Return the digests of the named tensors, except for tensors that have ever changed between two captures.

        Otherwise one such tensor, for example a moving average, would make every save write all the others.
        """
        slots = {name: (key, name, tensor.shape) for name, tensor in tensors.items() if name in names}
        digests = digest_each({n: tensors[n] for n, slot in slots.items() if self._frozen.get(slot, "") is not None})
        for name, digest in digests.items():
            self._frozen[slots[name]] = digest if self._frozen.get(slots[name], digest) == digest else None
        return {name: digest for name, digest in digests.items() if self._frozen[slots[name]]}


def make_static_files(contents: Mapping[str, bytes]) -> dict[str, CheckpointFile]:
    """Return files that all checkpoints share and that a restore ignores, such as a model's configuration."""
    return {
        STATIC_PREFIX + name: CheckpointFile([data], xxhash.xxh3_128_hexdigest(data)) for name, data in contents.items()
    }
