"""Reads, links, hashes and verifies the files of framework checkpoints. Functions raise OSError unless noted."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from disttrain_contract.paths import CALL_PREFIX, CHECKPOINTS, MANIFEST
from disttrain_runtime.checkpoint.framework.calls import CALL_RECORD, CallRecord, decode_call
from disttrain_runtime.checkpoint.manifest import (
    MAX_BYTES,
    ExpectedCheckpoint,
    FileEntry,
    RejectedError,
    UnreadableError,
    check,
)
from disttrain_runtime.checkpoint.restore import VerifiedCheckpoint
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.system.durable import CHUNK, sync_directory, write_file


class CheckpointOverwrittenError(Exception):
    """The script overwrote its checkpoint before it was hashed, so the digests may be those of a torn file."""


class ScriptCheckpoint:
    """A checkpoint that the script has just written, and that becomes part of a draft.

    Its files are opened at once, because the script may delete them before the background thread reads them.
    """

    def __init__(self, source: Path, draft: Path, *, link: bool) -> None:
        """Open the files of `source` that `draft` lacks. With `link`, hard-link them where the file system can."""
        self._draft = draft
        self._files: dict[str, tuple[BinaryIO, tuple[int, int]]] = {}
        paths = {name: source / name for name in list_files(source)} if source.is_dir() else {source.name: source}
        try:
            for name, path in paths.items():
                if name not in (MANIFEST, CALL_RECORD) and not (draft / name).exists():
                    file = path.open("rb")
                    self._files[name] = file, _read_version(file)
                    (draft / name).parent.mkdir(parents=True, exist_ok=True)
                    if link:
                        with suppress(OSError):
                            os.link(path.resolve(), draft / name)
        except OSError:
            self.close()
            raise

    def copy_unlinked(self) -> list[FileEntry]:
        """Copy the files that were not linked, and return their entries."""
        return [
            FileEntry(name, *write_file(self._draft / name, _read_chunks(file)))
            for name, (file, _) in self._files.items()
            if not (self._draft / name).exists()
        ]

    def check_unchanged(self) -> None:
        """Raise CheckpointOverwrittenError if a file was written to since it was opened."""
        for name, (file, version) in self._files.items():
            if _read_version(file) != version:
                raise CheckpointOverwrittenError(f"the script overwrote {name} while it was being verified")

    def close(self) -> None:
        """Close the files."""
        for file, _ in self._files.values():
            file.close()


def list_files(directory: Path) -> list[str]:
    """Return the relative paths of all files below a directory."""
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file())


def seal_draft(draft: Path, source: ScriptCheckpoint | None) -> tuple[FileEntry, ...]:
    """Make all files of a draft durable, whichever rank wrote them, and return their entries.

    Raises:
        CheckpointOverwrittenError: The script overwrote a file of `source`.
    """
    entries = {entry.name: entry for entry in source.copy_unlinked()} if source is not None else {}
    for name in list_files(draft):
        if name not in entries:
            with (draft / name).open("rb") as file:
                entries[name] = FileEntry(name, *_hash_file(file))
                os.fsync(file.fileno())
    for directory in {parent for name in entries for parent in Path(name).parents} - {Path()}:
        sync_directory(draft / directory)
    if source is not None:
        source.check_unchanged()
    return tuple(entries[name] for name in sorted(entries))


def verify_checkpoint(path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
    """Compare every file with its size and digest, and keep only the record of the call. Raises RejectedError."""
    with CheckpointReader(path) as reader:
        manifest, manifest_digest = reader.read_manifest()
        check(manifest, expected, step)
        verified = VerifiedCheckpoint(
            manifest, manifest_digest, {CALL_RECORD: reader.read(CALL_RECORD, at_most=MAX_BYTES)}
        )
        parse_call_record(verified)
        for entry in manifest.files:
            with reader.open_files([entry.name]) as (file,):
                try:
                    size, digest = _hash_file(file)
                except OSError as error:
                    raise UnreadableError(f"{entry.name} cannot be read ({error.strerror})") from error
            if size != entry.bytes:
                raise RejectedError(f"{entry.name} has {size} bytes instead of {entry.bytes}")
            if digest != entry.sha256:
                raise RejectedError(f"{entry.name} does not match its digest")
    return verified


def parse_call_record(checkpoint: VerifiedCheckpoint) -> CallRecord:
    """Return the record of the call that wrote a checkpoint. Raises RejectedError."""
    record = decode_call(checkpoint.files[CALL_RECORD])
    if record is None:
        raise RejectedError(f"{CALL_RECORD} cannot be read")
    return record


def read_call_records(job_dir: Path) -> dict[str, CallRecord]:
    """Return the record of each call by the name of its directory. A damaged one is replaced by a checkpoint's."""
    records = {}
    for directory in (job_dir / CHECKPOINTS).glob(f"{CALL_PREFIX}*"):
        for path in (directory / CALL_RECORD, *sorted(directory.glob(f"step-*/{CALL_RECORD}"), reverse=True)):
            with suppress(FileNotFoundError):
                if (record := decode_call(path.read_bytes())) is not None:
                    records[directory.name] = record
                    break
    return records


def _hash_file(file: BinaryIO) -> tuple[int, str]:
    digest = hashlib.sha256()
    size = 0
    for chunk in _read_chunks(file):
        digest.update(chunk)
        size += len(chunk)
    return size, digest.hexdigest()


def _read_chunks(file: BinaryIO) -> Iterator[bytes]:
    return iter(partial(file.read, CHUNK), b"")


def _read_version(file: BinaryIO) -> tuple[int, int]:
    status = os.fstat(file.fileno())
    return status.st_size, status.st_mtime_ns
