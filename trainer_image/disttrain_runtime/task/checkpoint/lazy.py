"""Tensors that stay in the files of a checkpoint until a rank reads the region that it holds.

A sharded model may not fit into one rank, so a checkpoint is not broadcast. Rank zero verifies the files as streams,
and sends the others a digest of each block. They compare their reads with these digests, so that the loaded bytes
are exactly the verified ones, even if another node sees a stale or damaged copy of a file.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_contract.checkpoint_files import read_header
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError, UnreadableError
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.errors import StorageError
from disttrain_runtime.serialization.structure import LAYOUTS
from disttrain_runtime.serialization.tensor_file import DTYPES_BY_NAME
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.system.wording import name_storage

BLOCK_BYTES = 256 * 1024
"""The unit of reading. Its digests take 30 MB for a checkpoint of 1 TB."""
_DIGEST_BYTES = 8


def digest_blocks(reader: CheckpointReader, entry: FileEntry) -> bytes:
    """Compare a file with its manifest entry, and return the digests of its blocks. Raises RejectedError."""
    digest = hashlib.sha256()
    blocks = bytearray()
    for block in reader.stream(entry.name, entry.bytes, BLOCK_BYTES):
        digest.update(block)
        blocks += xxhash.xxh3_64_digest(block)
    if digest.hexdigest() != entry.sha256:
        raise RejectedError(f"{entry.name} does not match its digest")
    return bytes(blocks)


@dataclass(frozen=True, slots=True)
class VerifiedFile:
    """A safetensors file with the result of `digest_blocks`. Reading raises StorageError if it has changed since."""

    path: Path
    size: int
    blocks: bytes

    def list_tensors(self) -> dict[str, LazyTensor]:
        """Return the tensors in the file. Raises ValueError if it is malformed."""
        return {
            name: LazyTensor(
                DTYPES_BY_NAME[found.dtype],
                torch.Size(found.shape),
                (StoredRegion(self, found.start, (0,) * len(found.shape), found.shape),),
            )
            for name, found in read_header(self._read, self.size).items()
        }

    def read_into(self, offset: int, target: memoryview) -> None:
        """Fill `target` with the bytes from `offset` on."""
        index, skip = divmod(offset, BLOCK_BYTES)
        try:
            with CheckpointReader(self.path.parent) as reader, reader.open_files([self.path.name]) as (file,):
                file.seek(index * BLOCK_BYTES)
                while target:
                    block = file.read(BLOCK_BYTES)
                    if xxhash.xxh3_64_digest(block) != self.blocks[index * _DIGEST_BYTES : (index + 1) * _DIGEST_BYTES]:
                        raise UnreadableError("it differs from what rank 0 has just verified")
                    part = memoryview(block)[skip : skip + len(target)]
                    target[: len(part)] = part
                    target = target[len(part) :]
                    index = index + 1
                    skip = 0
        except (OSError, RejectedError) as error:
            raise StorageError(
                f"training was not started, because this rank cannot read {self.path} ({error}). Check {name_storage()}"
            ) from error

    def _read(self, offset: int, size: int) -> bytes:
        data = bytearray(size)
        self.read_into(offset, memoryview(data))
        return bytes(data)


@dataclass(frozen=True, slots=True)
class StoredRegion:
    """A region of a tensor, which is contiguous in `file` from the byte `start` on."""

    file: VerifiedFile
    start: int
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]


@dataclass(frozen=True, eq=False)
class LazyTensor:
    """A tensor of a checkpoint whose values have not been read. Its regions tile its shape."""

    dtype: torch.dtype
    shape: torch.Size
    regions: tuple[StoredRegion, ...]

    def dim(self) -> int:
        """Return the number of dimensions."""
        return len(self.shape)

    def numel(self) -> int:
        """Return the number of elements."""
        return prod(self.shape)

    def read(self) -> Tensor:
        """Read the whole tensor."""
        tensor = self[()]
        if self in LAYOUTS:
            LAYOUTS[tensor] = LAYOUTS[self]
        return tensor

    def __getitem__(self, index: tuple[slice, ...]) -> Tensor:
        """Read a region into new CPU memory. The slices have no step, and missing ones select a whole dimension."""
        index = (*index, *[slice(None)] * (self.dim() - len(index)))
        wanted = [range(size)[bounds] for size, bounds in zip(self.shape, index, strict=True)]
        result = torch.empty([len(span) for span in wanted], dtype=self.dtype, device="cpu")
        for region in self.regions:
            common = [
                range(max(span.start, offset), min(span.stop, offset + size))
                for span, offset, size in zip(wanted, region.offsets, region.sizes, strict=True)
            ]
            if all(common):
                target = result[tuple(_shift(span, outer.start) for span, outer in zip(common, wanted, strict=True))]
                self._copy(region, [_shift(span, o) for span, o in zip(common, region.offsets, strict=True)], target)
        return result

    def _copy(self, region: StoredRegion, bounds: list[slice], target: Tensor) -> None:
        """Copy a part of a region to `target`. Whole rows are read, because they are contiguous in the file."""
        start = region.start + (bounds[0].start * prod(region.sizes[1:]) * target.element_size() if bounds else 0)
        if target.is_contiguous() and tuple(target.shape[1:]) == region.sizes[1:]:
            region.file.read_into(start, view_bytes(target))
            return
        rows = target.new_empty((len(target), *region.sizes[1:]))
        region.file.read_into(start, view_bytes(rows))
        target.copy_(rows[(slice(None), *bounds[1:])])


def read_tensors(state: Any, *, only_scalars: bool = False) -> Any:
    """Return nested state with the values of each `LazyTensor`, or only of the tensors without dimensions."""
    if isinstance(state, LazyTensor):
        return state if only_scalars and state.dim() else state.read()
    if isinstance(state, Mapping) and not isinstance(state, Counter):
        return {key: read_tensors(value, only_scalars=only_scalars) for key, value in state.items()}
    if isinstance(state, list | tuple):
        items = [read_tensors(value, only_scalars=only_scalars) for value in state]
        return tuple(items) if isinstance(state, tuple) else items
    return state


def _shift(span: range, origin: int) -> slice:
    return slice(span.start - origin, span.stop - origin)
