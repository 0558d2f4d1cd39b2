"""Finds the newest valid checkpoint on the volume and turns its files into a state dict.

Each file is read once and kept in memory, so the bytes that are loaded are exactly the bytes that were verified.
`opening` calls this module on rank 0.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    FileEntry,
    Fingerprint,
    ForeignError,
    Manifest,
    RejectedError,
    UnreadableError,
    check,
)
from disttrain_runtime.checkpoint.slices import merge_shards
from disttrain_runtime.checkpoint.snapshot import SHARD_KEY_PREFIX, STRUCTURE, SUFFIX
from disttrain_runtime.checkpoint.structure import unflatten_state
from disttrain_runtime.checkpoint.tensor_file import parse
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume


@dataclass(frozen=True, slots=True)
class VerifiedCheckpoint:
    """The manifest, its digest and the file contents of a checkpoint that passed all checks."""

    manifest: Manifest
    digest: str
    files: Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The newest valid checkpoint, if any, and the newer ones that were skipped."""

    verified: VerifiedCheckpoint | None
    skipped: tuple[str, ...] = ()
    """One message for each skipped checkpoint."""
    rejected: frozenset[int] = frozenset()
    """The steps of the skipped checkpoints."""
    foreign: tuple[str, ...] = ()
    """The messages about intact checkpoints of another job or task."""
    unreadable: tuple[str, ...] = ()
    """The messages about checkpoints that could not be read and may be intact."""
    source: str = "volume"


def find_latest(volume: Volume, expected: ExpectedCheckpoint) -> SearchResult:
    """Try the checkpoints from newest to oldest and return the first valid one. Raises OSError if listing fails."""
    skipped: list[str] = []
    foreign: list[str] = []
    unreadable: list[str] = []
    rejected: set[int] = set()
    for step in volume.steps():
        try:
            return SearchResult(
                verify(volume.path(step), step, expected), tuple(skipped), frozenset(rejected), tuple(foreign)
            )
        except RejectedError as error:
            skipped.append(f"step {step}: {error}")
            rejected.add(step)
            if isinstance(error, ForeignError):
                foreign.append(skipped[-1])
            elif isinstance(error, UnreadableError):
                unreadable.append(skipped[-1])
    return SearchResult(None, tuple(skipped), frozenset(rejected), tuple(foreign), tuple(unreadable))


def verify(path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
    """Read and verify one checkpoint. Files that the manifest does not list are ignored.

    Raises:
        RejectedError: The checkpoint is damaged, unreadable or does not match `expected`.
    """
    with CheckpointReader(path) as reader:
        manifest, digest = reader.read_manifest()
        check(manifest, expected, step)
        files = {entry.name: read_entry(reader, entry) for entry in manifest.files}
    try:
        _check_model_tensors(assemble(files.items()), manifest.fingerprint)
    except ValueError as error:
        raise RejectedError(f"its contents cannot be read: {error}") from error
    except MemoryError as error:
        raise UnreadableError("there is not enough memory for its contents") from error
    return VerifiedCheckpoint(manifest, digest, files)


def assemble(files: Iterable[tuple[str, bytes]]) -> dict[str, Any]:
    """Build the full state dict from the (name, contents) pairs of a sharded or unsharded checkpoint.

    `files` is consumed lazily, so a generator keeps only one raw tensor file in memory at a time.

    Raises:
        ValueError: The files are malformed or inconsistent.
    """
    tensors, structures = {}, []
    for name, data in files:
        if name.endswith(SUFFIX):
            tensors[name.removesuffix(SUFFIX)] = parse(data)
        else:
            structures.append(data)
    if not structures:
        raise ValueError(f"{STRUCTURE} is missing")
    state = {key: value for data in structures for key, value in unflatten_state(data, tensors).items()}
    shard_keys = sorted((key for key in state if key.startswith(SHARD_KEY_PREFIX)), key=lambda key: (len(key), key))
    return merge_shards([state.pop(key) for key in shard_keys]) | state


def _check_model_tensors(state: Mapping[str, Any], fingerprint: Fingerprint) -> None:
    """Raise ValueError unless the model's tensors match the manifest, which guarantees that they can be loaded."""
    model = state.get("model")
    items = model.items() if isinstance(model, Mapping) else ()
    tensors = {(n, str(t.dtype).removeprefix("torch."), tuple(t.shape)) for n, t in items if isinstance(t, Tensor)}
    if tensors != {(p.name, p.dtype, p.shape) for p in fingerprint.parameters}:
        raise ValueError("the model's tensors do not match its manifest")


def read_entry(reader: CheckpointReader, entry: FileEntry) -> bytes:
    """Read one file and check its size and digest. Raises RejectedError."""
    data = reader.read(entry.name, size=entry.bytes)
    if hashlib.sha256(data).hexdigest() != entry.sha256:
        raise RejectedError(f"{entry.name} does not match its digest")
    return data
