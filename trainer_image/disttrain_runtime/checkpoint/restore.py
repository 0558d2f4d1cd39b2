"""Find the newest checkpoint that verifies. What is loaded is what was verified: the very bytes, read once."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.manifest import (
    MAX_BYTES,
    ExpectedCheckpoint,
    FileEntry,
    Fingerprint,
    ForeignError,
    Manifest,
    RejectedError,
    UnreadableError,
    check,
    decode,
)
from disttrain_runtime.checkpoint.slices import merge_shards
from disttrain_runtime.checkpoint.snapshot import SHARD_KEY_PREFIX, STRUCTURE, SUFFIX
from disttrain_runtime.checkpoint.structure import unflatten_state
from disttrain_runtime.checkpoint.tensor_file import parse
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume


@dataclass(frozen=True, slots=True)
class VerifiedCheckpoint:
    """A checkpoint whose every byte was checked."""

    manifest: Manifest
    digest: str
    files: Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The outcome of the search."""

    verified: VerifiedCheckpoint | None
    skipped: tuple[str, ...] = ()
    """A sentence for each newer one."""
    rejected: frozenset[int] = frozenset()
    """Their steps."""
    foreign: tuple[str, ...] = ()
    """Those of the sentences that are about intact checkpoints of something else."""
    unreadable: tuple[str, ...] = ()
    """Those about checkpoints that may be whole: they could not be read now."""
    source: str = "volume"


def find_latest(volume: Volume, expected: ExpectedCheckpoint) -> SearchResult:
    """Look from the newest to the oldest; the first that verifies wins."""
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
    """Read one checkpoint; what its manifest does not name is not looked at. Raises RejectedError, whatever is wrong."""
    with CheckpointReader(path) as folder:
        manifest, digest = decode(folder.read(MANIFEST, at_most=MAX_BYTES))
        check(manifest, expected, step)
        files = {entry.name: read_entry(folder, entry) for entry in manifest.files}
    try:
        _require(assemble(files.items()), manifest.fingerprint)
    except ValueError as error:
        raise RejectedError(f"its contents cannot be read: {error}") from error
    except MemoryError as error:
        raise UnreadableError("there is not enough memory for its contents") from error
    return VerifiedCheckpoint(manifest, digest, files)


def assemble(files: Iterable[tuple[str, bytes]]) -> dict[str, Any]:
    """State from the files of a checkpoint, whoever wrote them; each is taken when it is needed, and let go of.

    Raises ValueError when they do not fit together.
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
    parts = sorted((key for key in state if key.startswith(SHARD_KEY_PREFIX)), key=lambda key: (len(key), key))
    return merge_shards([state.pop(key) for key in parts]) | state


def _require(state: Mapping[str, Any], fingerprint: Fingerprint) -> None:
    """The model's tensors are those that the manifest names, so that they will load."""
    held = state.get("model")
    found = held.items() if isinstance(held, Mapping) else ()
    tensors = {(n, str(t.dtype).removeprefix("torch."), tuple(t.shape)) for n, t in found if isinstance(t, Tensor)}
    if tensors != {(p.name, p.dtype, p.shape) for p in fingerprint.parameters}:
        raise ValueError("the model's tensors are not those that its manifest names")


def read_entry(folder: CheckpointReader, entry: FileEntry) -> bytes:
    """One file, checked. Raises RejectedError."""
    data = folder.read(entry.name, size=entry.bytes)
    if hashlib.sha256(data).hexdigest() != entry.sha256:
        raise RejectedError(f"{entry.name} does not match its digest")
    return data
