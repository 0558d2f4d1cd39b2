"""The manifest of a checkpoint: its files with their digests, and the fields that a job must match to load it.

The manifest is written after all other files and contains a digest of itself. This module does no I/O. Error messages
refer to the checkpoint as "it", because callers prefix them with "step N: ".
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from disttrain_contract.checkpoint_files import digest_manifest, parse_manifest
from disttrain_contract.paths import MANIFEST

FORMAT = 3
"""Checkpoints of any other format are refused and kept."""
MAX_BYTES = 16 * 1024 * 1024
"""The largest accepted manifest. A model with 100,000 tensors needs about 8 MB."""
_FILE_NAME = re.compile(r"(frozen-|digests-)?[a-z][a-z0-9_]*\.(safetensors|json)|(static-|disttrain_)[a-z0-9_.]+")
"""Excludes separators and leading dots, so that a manifest cannot refer to files outside its directory."""
_SHA256 = re.compile(r"[0-9a-f]{64}")


class RejectedError(Exception):
    """The checkpoint must not be loaded. The message gives the reason."""


class ForeignError(RejectedError):
    """The checkpoint is intact but belongs to another job, task or format version."""


class FrozenFileError(RejectedError):
    """A file of frozen parameters is damaged, which a model with the same parameters can repair."""


class LoadFailedError(RejectedError):
    """The files are intact, but loading them has not restored the state in an earlier incarnation of this job."""


class UnreadableError(RejectedError):
    """A storage or memory failure prevents reading the checkpoint, which may be intact."""


@dataclass(frozen=True, slots=True)
class FileEntry:
    """The name, size and digest of one file of a checkpoint."""

    name: str
    bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class ParameterShape:
    """The name, dtype and full shape of one tensor in the model's state dict."""

    name: str
    dtype: str
    shape: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """The model's tensors and the optimizer and scheduler types, which must match for state to be loadable."""

    parameters: tuple[ParameterShape, ...]
    optimizer: str
    schedule: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """The settings that must match for the sample order to continue exactly."""

    seed: int
    randomness: str
    samples: int
    batch_size: int


NO_SAMPLING = Sampling(seed=0, randomness="", samples=0, batch_size=0)
"""A framework keeps the data position in its own files."""
NO_FINGERPRINT = Fingerprint(parameters=(), optimizer="")
"""The record of a framework's call identifies its model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The contents of manifest.json."""

    job: str
    job_uid: str
    step: int
    """The number of completed steps, which is also the zero-based index of the next one."""
    incarnation: int
    world_size: int
    """The size of the group that wrote the checkpoint. A group of any size can load it."""
    epoch: int
    position: int
    """The number of samples already consumed in the epoch."""
    sampling: Sampling
    fingerprint: Fingerprint
    files: tuple[FileEntry, ...]
    format: int = FORMAT
    framework: str = ""
    """The framework in whose format the files are. Empty, and left out of manifest.json, for the runtime's own."""
    initial_fingerprint: Fingerprint | None = None
    """The fingerprint before the first step, if training has changed buffers. Otherwise it is left out too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedCheckpoint:
    """The fields that a checkpoint must match to be loaded by this job."""

    job: str
    sampling: Sampling
    fingerprint: Fingerprint


@dataclass(frozen=True, slots=True)
class VerifiedCheckpoint:
    """The manifest and the digest of a checkpoint that has passed all checks."""

    manifest: Manifest
    digest: str
    files: Mapping[str, bytes]
    """The contents of the small files that a load needs. A tensor file has the digests of its blocks instead."""


def encode(manifest: Manifest) -> tuple[bytes, str]:
    """Return the contents of manifest.json and the digest that is embedded in them."""
    body = asdict(manifest)
    for name in ("framework", "initial_fingerprint"):
        if not body[name]:
            del body[name]
    digest = digest_manifest(body)
    return json.dumps(body | {"digest": digest}, indent=1).encode(), digest


def decode(data: bytes) -> tuple[Manifest, str]:
    """Parse and validate manifest.json, and return the manifest and its digest.

    Raises:
        RejectedError: `encode` could not have produced the data.
    """
    try:
        body, digest = parse_manifest(data)
    except ValueError as error:
        raise RejectedError(str(error)) from error
    if body.get("format") != FORMAT:
        raise ForeignError(
            f"another version of disttrain wrote it in format {body.get('format')}, and this one reads {FORMAT}"
        )
    try:
        manifest = _build_manifest(body)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise RejectedError(f"its manifest cannot be read ({type(error).__name__}: {str(error)[:200]})") from error
    for entry in manifest.files:
        is_valid_name = _is_relative_path(entry.name) if manifest.framework else _FILE_NAME.fullmatch(entry.name)
        if not (is_valid_name and _SHA256.fullmatch(entry.sha256) and entry.bytes >= 0):
            raise RejectedError(f"its manifest lists an invalid file {entry.name[:100]!r}")
    return manifest, digest


def _is_relative_path(name: str) -> bool:
    """Return whether a name stays inside the checkpoint. Frameworks choose their own names and use subdirectories."""
    return "\0" not in name and name != MANIFEST and all(part not in ("", ".", "..") for part in name.split("/"))


def check(manifest: Manifest, expected: ExpectedCheckpoint, step: int) -> None:
    """Check that this job can load the checkpoint that was found in the directory of `step`.

    Raises:
        ForeignError: The job name, model, optimizer, scheduler or sample order differs.
        RejectedError: The manifest is for another step.
    """
    if manifest.step != step:
        raise RejectedError(f"its manifest is for step {manifest.step}: the directory was renamed or copied")
    if manifest.job != expected.job:
        raise ForeignError(f"it belongs to job {manifest.job!r}")
    if difference := _describe_difference(manifest.initial_fingerprint or manifest.fingerprint, expected.fingerprint):
        raise ForeignError(f"it was written by another task: {difference}")
    saved = asdict(manifest.sampling)
    current = asdict(expected.sampling)
    changed = [
        f"{name} was {saved[name]!r} and is {current[name]!r}" for name in current if saved[name] != current[name]
    ]
    if changed:
        raise ForeignError(f"the sample order cannot be continued: {', '.join(changed)}")


def _describe_difference(saved: Fingerprint, current: Fingerprint) -> str:
    """Describe the first difference, or return an empty string if there is none."""
    saved_tensors, current_tensors = ({p.name: p for p in f.parameters} for f in (saved, current))
    for name in sorted(saved_tensors.keys() ^ current_tensors.keys()):
        return f"parameter {name} is only in {'the checkpoint' if name in saved_tensors else 'the current model'}"
    for name, old in saved_tensors.items():
        if old != current_tensors[name]:
            return f"parameter {name} was {_format_tensor(old)} and is {_format_tensor(current_tensors[name])}"
    for field in ("optimizer", "schedule"):
        before = getattr(saved, field)
        now = getattr(current, field)
        if before != now:
            return f"the {field} was {before or 'none'} and is {now or 'none'}"
    return ""


def _format_tensor(parameter: ParameterShape) -> str:
    return f"{parameter.dtype}{list(parameter.shape)}"


def _build_fingerprint(fingerprint: dict[str, Any]) -> Fingerprint:
    parameters = tuple(ParameterShape(p["name"], p["dtype"], tuple(p["shape"])) for p in fingerprint.pop("parameters"))
    return Fingerprint(parameters=parameters, **fingerprint)


def _build_manifest(body: dict[str, Any]) -> Manifest:
    initial = body.pop("initial_fingerprint", None)
    manifest = Manifest(
        fingerprint=_build_fingerprint(body.pop("fingerprint")),
        initial_fingerprint=_build_fingerprint(initial) if initial else None,
        sampling=Sampling(**body.pop("sampling")),
        files=tuple(FileEntry(**entry) for entry in body.pop("files")),
        **body,
    )
    if not all(type(n) is int and n >= 0 for n in _list_numeric_fields(manifest)):
        raise ValueError("a numeric field is not a non-negative integer")
    if not all(isinstance(text, str) for text in _list_text_fields(manifest)):
        raise ValueError("a text field is not a string")
    if len({entry.name for entry in manifest.files}) != len(manifest.files):
        raise ValueError("a file is listed twice")
    return manifest


def _list_numeric_fields(manifest: Manifest) -> Iterator[object]:
    yield from (manifest.step, manifest.incarnation, manifest.world_size, manifest.epoch, manifest.position)
    yield from (manifest.sampling.samples, manifest.sampling.batch_size)
    yield from (entry.bytes for entry in manifest.files)
    yield from (size for parameter in manifest.fingerprint.parameters for size in parameter.shape)


def _list_text_fields(manifest: Manifest) -> Iterator[object]:
    yield from (manifest.job, manifest.job_uid, manifest.sampling.randomness, manifest.framework)
    yield from (manifest.fingerprint.optimizer, manifest.fingerprint.schedule)
    for entry in manifest.files:
        yield from (entry.name, entry.sha256)
    for parameter in (*manifest.fingerprint.parameters, *(manifest.initial_fingerprint or NO_FINGERPRINT).parameters):
        yield from (parameter.name, parameter.dtype)
