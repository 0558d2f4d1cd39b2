"""Verifies a checkpoint in the runtime's own format and turns its files into a state dict.

Each file is read once and kept in memory, so the bytes that are loaded are exactly the bytes that were verified. For a
sharded model, which may not fit into one rank, the tensors stay on the volume instead (see `lazy`). `loading` calls
this module on rank 0.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_contract.checkpoint_files import (
    FROZEN_PREFIX,
    SHARD_KEY_PREFIX,
    STATIC_PREFIX,
    STRUCTURE_PREFIX,
    name_digests_file,
    parse_tensor_file_name,
)
from disttrain_runtime.checkpoint.lazy import LazyTensor, VerifiedFile, digest_blocks
from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    FileEntry,
    Fingerprint,
    FrozenFileError,
    Manifest,
    RejectedError,
    UnreadableError,
    check,
)
from disttrain_runtime.checkpoint.slices import merge_shards
from disttrain_runtime.checkpoint.snapshot import STRUCTURE
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.errors import StorageError
from disttrain_runtime.serialization.frozen import FrozenTensors, select_equal
from disttrain_runtime.serialization.structure import unflatten_state
from disttrain_runtime.serialization.tensor_file import parse


@dataclass(frozen=True, slots=True)
class VerifiedCheckpoint:
    """The manifest, its digest and the file contents of a checkpoint that passed all checks."""

    manifest: Manifest
    digest: str
    files: Mapping[str, bytes]
    """The contents of the files that were read. For a lazy checkpoint, a tensor file has its block digests instead."""


def verify(
    path: Path, step: int, expected: ExpectedCheckpoint, frozen: FrozenTensors | None = None
) -> VerifiedCheckpoint:
    """Read and verify one checkpoint. Static files, and files that the manifest does not list, are ignored.

    The file of an entry's frozen parameters is not read if `frozen` has the same values, so it may even be damaged.

    Raises:
        RejectedError: The checkpoint is damaged, unreadable or does not match `expected`.
    """
    with CheckpointReader(path) as reader:
        manifest, digest = reader.read_manifest()
        check(manifest, expected, step)
        plain, shared = _split_entries(manifest)
        files = {entry.name: read_entry(reader, entry) for entry in plain}
        with _convert_content_errors():
            reused = _select_frozen(files, frozen or {})
        with _convert_frozen_errors():
            files |= {e.name: read_entry(reader, e) for e in shared if parse_tensor_file_name(e.name) not in reused}
    with _convert_content_errors():
        _check_model_tensors(assemble(files.items(), reused), manifest.fingerprint)
    return VerifiedCheckpoint(manifest, digest, files)


def verify_lazily(path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
    """Verify one checkpoint for `assemble_lazily`, without keeping its tensors. Raises like `verify`."""
    with CheckpointReader(path) as reader:
        manifest, digest = reader.read_manifest()
        check(manifest, expected, step)
        plain, shared = _split_entries(manifest)
        files = {e.name: (digest_blocks if parse_tensor_file_name(e.name) else read_entry)(reader, e) for e in plain}
        with _convert_frozen_errors():
            files |= {entry.name: digest_blocks(reader, entry) for entry in shared}
    with _convert_content_errors():
        sizes = {entry.name: entry.bytes for entry in manifest.files}
        _check_model_tensors(assemble_lazily(path, files.items(), sizes), manifest.fingerprint)
    return VerifiedCheckpoint(manifest, digest, files)


def _select_frozen(files: Mapping[str, bytes], frozen: FrozenTensors) -> dict[str, dict[str, Tensor]]:
    """Return the entries of `frozen` that can replace their frozen file in a checkpoint, given its other files.

    Raises:
        ValueError: A file of digests is malformed.
    """
    reused = {}
    for key, tensors in frozen.items():
        if name_digests_file(key) in files and (equal := select_equal(tensors, parse_digests(files, key))):
            reused[key] = equal
    return reused


def parse_digests(files: Mapping[str, bytes], key: str) -> dict[str, str]:
    """Return the digests of an entry's frozen parameters. Raises ValueError if they are malformed."""
    try:
        return dict(json.loads(files[name_digests_file(key)]).items())
    except (AttributeError, RecursionError) as error:
        raise ValueError(f"{name_digests_file(key)} is not a JSON object") from error


def assemble(files: Iterable[tuple[str, bytes]], frozen: FrozenTensors | None = None) -> dict[str, Any]:
    """Build the full state dict from the (name, contents) pairs of a sharded or unsharded checkpoint.

    `files` is consumed lazily, so a generator keeps only one raw tensor file in memory at a time. `frozen` takes the
    place of the frozen files that are not among them.

    Raises:
        ValueError: The files are malformed or inconsistent.
    """
    return _assemble(files, lambda _, data: parse(data), frozen or {})


def assemble_lazily(path: Path, files: Iterable[tuple[str, bytes]], sizes: Mapping[str, int]) -> dict[str, Any]:
    """Build the full state dict with a `LazyTensor` for each tensor, from the files of `verify_lazily`."""
    return _assemble(files, lambda name, blocks: VerifiedFile(path / name, sizes[name], blocks).list_tensors(), {})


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
        raise ValueError(f"{STRUCTURE} is missing")
    state = {key: value for data in structures for key, value in unflatten_state(data, tensors).items()}
    shard_keys = sorted((key for key in state if key.startswith(SHARD_KEY_PREFIX)), key=lambda key: (len(key), key))
    return merge_shards([state.pop(key) for key in shard_keys]) | state


def _split_entries(manifest: Manifest) -> tuple[list[FileEntry], list[FileEntry]]:
    """Return the files that a restore needs: those without and those with frozen parameters."""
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
