"""Verifies a checkpoint in the runtime's own format and turns its files into a state dict.

Rank zero verifies the files as streams, so the volume is hashed once and the ranks cannot reach different conclusions.
The tensors stay on the volume until a rank reads them (see `lazy`).
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_contract.checkpoint_files import (
    FROZEN_PREFIX,
    RECORD_PREFIX,
    SHARD_KEY_PREFIX,
    STATIC_PREFIX,
    STRUCTURE_PREFIX,
    TENSORS_SUFFIX,
    name_digests_file,
    name_frozen_file,
    parse_tensor_file_name,
)
from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    FileEntry,
    Fingerprint,
    FrozenFileError,
    Manifest,
    RejectedError,
    UnreadableError,
    VerifiedCheckpoint,
    check,
)
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StorageError
from disttrain_runtime.serialization.frozen import FrozenTensors, select_equal
from disttrain_runtime.serialization.structure import unflatten_state
from disttrain_runtime.serialization.tensor_file import parse
from disttrain_runtime.task.checkpoint.lazy import LazyTensor, VerifiedFile, digest_blocks, read_tensors
from disttrain_runtime.task.checkpoint.slices import merge_shards

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Listing:
    """The files whose headers rank zero sends next, and the size in bytes of each file of the checkpoint."""

    names: list[str]
    sizes: dict[str, int]


def verify(path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
    """Verify one checkpoint, and keep the digests of its blocks. Static files and unlisted ones are ignored.

    Raises:
        RejectedError: The checkpoint is damaged, unreadable or does not match `expected`.
    """
    with CheckpointReader(path) as reader:
        manifest, digest = reader.read_manifest()
        check(manifest, expected, step)
        plain, shared = _split_entries(manifest)
        files = {e.name: (read_entry if e.name.endswith(".json") else digest_blocks)(reader, e) for e in plain}
        with _convert_frozen_errors():
            files |= {entry.name: digest_blocks(reader, entry) for entry in shared}
    files = {name: data for name, data in files.items() if not name.startswith(RECORD_PREFIX)}
    with _convert_content_errors():
        sizes = {entry.name: entry.bytes for entry in manifest.files}
        _check_model_tensors(_assemble_lazily(path, files, sizes, {}), manifest.fingerprint)
        for name in (entry.name for entry in shared if entry.name.endswith(TENSORS_SUFFIX)):
            index = files.get(name_digests_file(parse_tensor_file_name(name) or ""), b"")
            if parse_digests(index).keys() != VerifiedFile(path / name, sizes[name], files[name]).list_tensors().keys():
                raise ValueError(f"the digests of {name} are those of other tensors")
    return VerifiedCheckpoint(manifest, digest, files)


def read_checkpoint(
    path: Path, verified: VerifiedCheckpoint | None, group: Group, frozen: FrozenTensors
) -> dict[str, Any]:
    """Return the entries of all ranks, with a `LazyTensor` for each tensor that has dimensions. Collective.

    Args:
        path: Where this rank finds the checkpoint.
        verified: The result of `verify` on rank zero, and None on the others.
        group: The ranks.
        frozen: This rank's frozen parameters. They take the place of a file that has the same values.
    """
    listing = None
    if verified is not None:
        listing = _Listing(list(verified.files), {entry.name: entry.bytes for entry in verified.manifest.files})
    listing = group.broadcast(listing, _Listing)
    files = {name: group.broadcast_bytes(verified.files[name] if verified else None) for name in listing.names}
    reused = {}
    for key in (key for key in frozen if name_frozen_file(key) in files):
        if equal := select_equal(frozen[key], parse_digests(files[name_digests_file(key)])):
            reused[key] = equal
            del files[name_frozen_file(key)]
        elif group.is_rank_zero:
            logger.warning("The model's frozen parameters differ from those of the checkpoint, which replace them.")
    return dict(read_tensors(_assemble_lazily(path, files, listing.sizes, reused), only_scalars=True))


def parse_digests(data: bytes) -> dict[str, str]:
    """Return the digest of each tensor in a frozen file, given the file that lists them. Raises ValueError."""
    with suppress(ValueError, RecursionError):
        if isinstance(digests := json.loads(data), dict):
            return digests
    raise ValueError("the digests of the frozen parameters are malformed")


def assemble(files: Iterable[tuple[str, bytes]]) -> dict[str, Any]:
    """Build the full state dict from the (name, contents) pairs of a sharded or unsharded checkpoint.

    `files` is consumed lazily, so a generator keeps only one raw tensor file in memory at a time.

    Raises:
        ValueError: The files are malformed or inconsistent.
    """
    return _assemble(files, lambda _, data: parse(data), {})


def _assemble_lazily(
    path: Path, files: Mapping[str, bytes], sizes: Mapping[str, int], frozen: FrozenTensors
) -> dict[str, Any]:
    def list_tensors(name: str, blocks: bytes) -> dict[str, LazyTensor]:
        return VerifiedFile(path / name, sizes[name], blocks).list_tensors()

    return _assemble(files.items(), list_tensors, frozen)


def _assemble(
    files: Iterable[tuple[str, bytes]], list_tensors: Callable[[str, bytes], Mapping[str, Any]], frozen: FrozenTensors
) -> dict[str, Any]:
    tensors: dict[str, dict[str, Any]] = {key: dict(named) for key, named in frozen.items()}
    structures = []
    for name, data in files:
        if key := parse_tensor_file_name(name):
            tensors.setdefault(key, {}).update(list_tensors(name, data))
        elif name.startswith(STRUCTURE_PREFIX):
            structures.append(data)
    if not structures:
        raise ValueError(f"{STRUCTURE_PREFIX}.json is missing")
    state = {key: value for data in structures for key, value in unflatten_state(data, tensors).items()}
    shard_keys = sorted((key for key in state if key.startswith(SHARD_KEY_PREFIX)), key=lambda key: (len(key), key))
    return merge_shards([state.pop(key) for key in shard_keys]) | state


def _split_entries(manifest: Manifest) -> tuple[list[FileEntry], list[FileEntry]]:
    """Return the files that a restore needs: first without, and then with frozen parameters."""
    needed = [entry for entry in manifest.files if not entry.name.startswith(STATIC_PREFIX)]
    frozen = [entry for entry in needed if entry.name.startswith(FROZEN_PREFIX)]
    return [entry for entry in needed if not entry.name.startswith(FROZEN_PREFIX)], frozen


@contextmanager
def _convert_content_errors() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise RejectedError(f"its contents cannot be read: {error}") from error
    except MemoryError as error:
        raise UnreadableError("there is not enough memory for its contents") from error
    except StorageError as error:
        raise UnreadableError(f"it cannot be read a second time ({error.__cause__})") from error


@contextmanager
def _convert_frozen_errors() -> Iterator[None]:
    try:
        yield
    except UnreadableError:
        raise
    except RejectedError as error:
        raise FrozenFileError(str(error)) from error


def _check_model_tensors(state: Mapping[str, Any], fingerprint: Fingerprint) -> None:
    """Raise ValueError unless the model's tensors match the manifest, which guarantees that they can be loaded."""
    model = state.get("model")
    items = model.items() if isinstance(model, Mapping) else ()
    tensors = {
        (n, str(t.dtype).removeprefix("torch."), tuple(t.shape)) for n, t in items if isinstance(t, Tensor | LazyTensor)
    }
    if tensors != {(p.name, p.dtype, p.shape) for p in fingerprint.parameters}:
        raise ValueError("the model's tensors do not match its manifest")


def read_entry(reader: CheckpointReader, entry: FileEntry) -> bytes:
    """Read one file and check its size and digest. Raises RejectedError."""
    data = reader.read(entry.name, size=entry.bytes)
    if hashlib.sha256(data).hexdigest() != entry.sha256:
        raise RejectedError(f"{entry.name} does not match its digest")
    return data
