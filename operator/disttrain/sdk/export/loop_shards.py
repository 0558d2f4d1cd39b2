"""`JoinedModel`: the whole model of a loop whose ranks have each saved a part of it.

Ranks that have the same region of a parameter are replicas only if their values are equal. Otherwise they are experts
or hand-written shards, and only the script knows how the parts fit together.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from disttrain.sdk.escape import escape_control_chars
from disttrain_contract.checkpoint_files import DTYPES, Shape, StoredCheckpoint, StoredSlice, StoredTensor
from disttrain_contract.export import encode_safetensors
from disttrain_contract.loop_shards import SHARD_INDEX, SHARD_WEIGHTS, ShardIndex, ShardTensor


class NoModelError(Exception):
    """The checkpoint is intact, but has no model that can be exported. The message refers to it as "it"."""


class JoinedModel:
    """Joins stages and the shards of `DTensor`s, or raises NoModelError. The constructor reads only the indexes.

    Attributes:
        files: The files of the checkpoint that `encode` reads.
        warnings: How the names differ from the names in the script.
    """

    def __init__(self, folder: Path, checkpoint: StoredCheckpoint) -> None:
        self._checkpoint = checkpoint
        indexes = dict(_read_indexes(folder, checkpoint))
        self.files = frozenset(indexes)
        parts = _list_parts(indexes)
        owners = {(tensor.name, tensor.stage) for _, tensor in parts if not tensor.is_buffer}
        has_prefix = len(owners) > len({name for name, _ in owners})
        warning = "the pipeline's stages use the same names, so those of stage N start with stages.N"
        self.warnings = [warning] if has_prefix else []
        self._parts: dict[str, list[tuple[str, ShardTensor]]] = {}
        for file, tensor in parts:
            prefix = f"stages.{tensor.stage}." if has_prefix and tensor.stage is not None else ""
            self._parts.setdefault(prefix + tensor.name, []).append((file, tensor))
        self._tensors = {name: self._describe(name) for name in self._parts}

    def encode(self) -> Iterator[bytes | bytearray]:
        """Yield the safetensors file."""
        return encode_safetensors(self._tensors, self._read)

    def _describe(self, name: str) -> StoredTensor:
        (dtype, shape), *others = {(tensor.dtype, tensor.shape) for _, tensor in self._parts[name]}
        if others:
            raise _build_error(f"the ranks have {name} with different shapes or types")
        if dtype not in DTYPES:
            raise _build_error(f"{name} has the type {dtype}")
        slices = tuple(StoredSlice(file, tensor.key, tensor.offsets) for file, tensor in self._parts[name])
        return StoredTensor(DTYPES[dtype][0], shape, slices)

    def _read(self, name: str) -> bytearray:
        tensor = self._tensors[name]
        parts = [part for _, part in self._parts[name]]
        # Replicas may have their own statistics in a buffer. The first one counts, as under DDP.
        if not all(part.is_buffer and not part.is_idle and part.stage == parts[0].stage for part in parts):
            self._compare_replicas(name, tensor)
        return self._checkpoint.read_tensor(tensor)

    def _compare_replicas(self, name: str, tensor: StoredTensor) -> None:
        regions: dict[Shape, list[StoredTensor]] = {}
        for part in tensor.slices:
            if all(shape := self._checkpoint.read_shape(part)):
                alone = StoredTensor(tensor.dtype, shape, (replace(part, offsets=()),))
                regions.setdefault(part.offsets, []).append(alone)
        for first, *others in regions.values():
            values = self._checkpoint.read_tensor(first) if others else None
            if any(self._checkpoint.read_tensor(other) != values for other in others):
                raise _build_error(
                    f"the ranks have different values of {name}, as with experts or hand-written tensor parallelism"
                )


def _list_parts(indexes: Mapping[str, ShardIndex]) -> list[tuple[str, ShardTensor]]:
    """Return the tensors with their files, without the copies that a rank holds of another rank's tensors."""
    staged = {key for index in indexes.values() for key in index.staged_keys}
    parts = [(file, tensor) for file, index in indexes.items() for tensor in index.tensors]
    parts = [(file, tensor) for file, tensor in parts if tensor.stage is not None or tensor.key not in staged]
    trained = {tensor.key for _, tensor in parts if not tensor.is_idle}
    return [(file, tensor) for file, tensor in parts if not (tensor.is_idle and tensor.key in trained)]


def _read_indexes(folder: Path, checkpoint: StoredCheckpoint) -> Iterator[tuple[str, ShardIndex]]:
    """Yield the weights file and the index of each rank."""
    prefix, suffix = SHARD_WEIGHTS.split("{}")
    for rank in range(sum(name.startswith(prefix) and name.endswith(suffix) for name in checkpoint.files)):
        checkpoint.verify([name := SHARD_INDEX.format(rank)])
        index = ShardIndex.decode((folder / name).read_bytes())
        if index.obstacle:
            raise _build_error(index.obstacle)
        yield SHARD_WEIGHTS.format(rank), index


def _build_error(cause: str) -> NoModelError:
    return NoModelError(
        f"its shards cannot be joined, because {escape_control_chars(cause)}. Let the script save the whole model, or "
        f"read each rank's part from {SHARD_WEIGHTS.format('RANK')}"
    )
