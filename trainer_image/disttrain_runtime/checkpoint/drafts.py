"""Adds a script's own checkpoint to a draft, and makes a draft durable. Functions raise OSError unless noted."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.manifest import FileEntry
from disttrain_runtime.system.durable import CHUNK, LARGE_BYTES, run_concurrently, sync_directory, write_file

CALL_RECORD = "call.json"


class CheckpointOverwrittenError(Exception):
    """The script overwrote its checkpoint before it was hashed, so the digests may belong to a torn file."""


class ScriptCheckpoint:
    """A checkpoint that the script has just written, and that becomes part of a draft.

    Its files are opened at once, because the script may delete them before the background thread reads them.
    """

    def __init__(self, source: Path, draft: Path, *, link: bool, names: Collection[str] | None = None) -> None:
        """Open the files of `source`, or only `names`, that `draft` lacks. With `link`, try to hard-link them."""
        self._draft = draft
        self._files: dict[str, tuple[BinaryIO, tuple[int, int]]] = {}
        paths = {name: source / name for name in list_files(source)} if source.is_dir() else {source.name: source}
        try:
            for name, path in paths.items():
                is_wanted = name not in (MANIFEST, CALL_RECORD) and (names is None or name in names)
                if is_wanted and not (draft / name).exists():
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


def seal_draft(draft: Path, source: ScriptCheckpoint | None, known: Iterable[FileEntry] = ()) -> tuple[FileEntry, ...]:
    """Make all files of a draft durable, whichever rank wrote them, and return their entries and the `known` ones.

    Raises:
        CheckpointOverwrittenError: The script overwrote a file of `source`.
    """
    entries = {entry.name: entry for entry in (source.copy_unlinked() if source is not None else known)}
    names = list_files(draft)
    for name in names:
        if name not in entries:
            with (draft / name).open("rb") as file:
                entries[name] = FileEntry(name, *hash_file(file))
                os.fsync(file.fileno())
    for directory in {parent for name in names for parent in Path(name).parents} - {Path()}:
        sync_directory(draft / directory)
    if source is not None:
        source.check_unchanged()
    return tuple(entries[name] for name in sorted(entries))


def hash_file(file: BinaryIO) -> tuple[int, str]:
    """Return the size and the SHA-256 digest of an open file. Each large chunk is hashed while the next is read."""
    digest = hashlib.sha256()
    size = 0
    chunk = file.read(LARGE_BYTES)
    while chunk:
        size += len(chunk)
        if len(chunk) < LARGE_BYTES:
            digest.update(chunk)
            chunk = file.read(LARGE_BYTES)
        else:
            with run_concurrently(partial(digest.update, chunk)):
                chunk = file.read(LARGE_BYTES)
    return size, digest.hexdigest()


def _read_chunks(file: BinaryIO) -> Iterator[bytes]:
    return iter(partial(file.read, CHUNK), b"")


def _read_version(file: BinaryIO) -> tuple[int, int]:
    status = os.fstat(file.fileno())
    return status.st_size, status.st_mtime_ns
