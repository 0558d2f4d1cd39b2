"""Stores a file that is equal in several checkpoints once, as hard links. Does not import torch.

Each checkpoint remains a complete directory, so it can be deleted, moved and downloaded on its own. The price is that
damage to a shared file affects all of them. A file is therefore linked only after this process has written it or
compared it with the snapshot, and a damaged one is replaced in every checkpoint that has it.

A checkpoint that replaces one of the same step, as a result often does, takes over its unchanged large files.

On a file system without hard links, every checkpoint gets its own copy.
"""

from __future__ import annotations

import hashlib
import logging
import mmap
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from disttrain_contract.checkpoint_files import is_shared_file
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from disttrain_runtime.system.durable import CHUNK, LARGE_BYTES, sync_directory, write_file

logger = logging.getLogger(__name__)

_Signature = tuple[int, int, int]
"""The inode, size and modification time of a file."""


@dataclass(frozen=True, slots=True)
class LazyPart:
    """`size` bytes that are read only when they are written. `read` may be called again, and raises OSError."""

    size: int
    read: Callable[[], Iterable[bytes | memoryview]]

    def __len__(self) -> int:
        return self.size


@dataclass(frozen=True, slots=True)
class CheckpointFile:
    """The contents of one file of a checkpoint, in memory.

    Attributes:
        parts: The data to write, in order.
        version: For a shared file, a digest that changes whenever the contents do.
    """

    parts: Sequence[bytes | memoryview | LazyPart]
    version: str = ""

    @property
    def size(self) -> int:
        """The number of bytes."""
        return sum(map(len, self.parts))

    def read(self) -> Iterator[bytes | memoryview]:
        """Yield the contents in chunks."""
        for part in self.parts:
            yield from part.read() if isinstance(part, LazyPart) else [part]

    def read_blocks(self) -> Iterator[bytes | memoryview]:
        """Yield the contents in the form that `write_file` writes fastest. Each block is valid until the next one."""
        if self.size <= LARGE_BYTES:
            yield from self.read()
            return
        block, used = memoryview(mmap.mmap(-1, LARGE_BYTES)), 0
        for chunk in self.read():
            rest = memoryview(chunk)
            while count := min(len(rest), len(block) - used):
                block[used : used + count] = rest[:count]
                rest, used = rest[count:], (used + count) % len(block)
                if not used:
                    yield block
        yield block[:used]


@dataclass(frozen=True, slots=True)
class _KnownFile:
    """A file on the volume that had the contents of a snapshot file when it had this signature."""

    version: str
    signature: _Signature
    entry: FileEntry


class FileWriter:
    """Puts the files of snapshots into drafts, and remembers the shared ones from one save to the next."""

    def __init__(self) -> None:
        self._known: dict[str, _KnownFile] = {}

    def write(self, draft: Path, name: str, file: CheckpointFile, replaced: Path | None = None) -> FileEntry:
        """Create a durable file in a draft, as a link if a checkpoint has the same one. Raises OSError.

        `replaced` is the checkpoint of the same step, which need not exist.
        """
        target = draft / name
        if not is_shared_file(name):
            if replaced is not None and (taken := self._take_over(replaced / name, target, file)) is not None:
                return replace(taken, name=name)
            return FileEntry(name, *write_file(target, file.read_blocks()))
        entry = None
        suspects = []
        different: set[_Signature] = set()
        for checkpoint in sorted(draft.parent.glob("step-*"), reverse=True):
            try:
                os.link(checkpoint / name, target, follow_symlinks=False)
            except FileNotFoundError:
                suspects.append(checkpoint)
                continue
            except OSError:  # The file system has no hard links, or the file belongs to another user.
                continue
            signature = _get_signature(target)
            if signature not in different and (entry := self._match(target, file, signature)):
                break
            target.unlink()
            different.add(signature)
            suspects.append(checkpoint)
        entry = entry or FileEntry(name, *write_file(target, file.read_blocks()))
        self._known[name] = _KnownFile(file.version, _get_signature(target), entry)
        for checkpoint in suspects:
            _replace_if_listed(checkpoint, target, entry)
        return entry

    def _take_over(self, stored: Path, target: Path, file: CheckpointFile) -> FileEntry | None:
        """Link a stored file into a draft and return its entry, if it is large and has the contents of `file`."""
        if file.size < LARGE_BYTES:
            return None
        try:
            os.link(stored, target, follow_symlinks=False)
        except OSError:
            return None
        entry = None
        if target.lstat().st_nlink == 2:  # A further link is the script's file, which it may overwrite in place.
            entry = self._match(target, file, _get_signature(target))
        if entry is None:
            target.unlink()
        return entry

    def _match(self, path: Path, file: CheckpointFile, signature: _Signature) -> FileEntry | None:
        """Return the manifest entry of the file at `path` if it has the contents of `file`."""
        known = self._known.get(path.name)
        if known is not None and known.signature == signature:
            return known.entry if known.version == file.version else None
        size = file.size
        digest = hashlib.sha256()
        if signature[1] != size:
            return None
        try:
            with CheckpointReader(path.parent) as reader, reader.open_files([path.name]) as (stored,):
                os.posix_fadvise(stored.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # Read the disk, not the cache.
                for part in file.read():
                    for start in range(0, len(part), CHUNK):
                        chunk = bytes(part[start : start + CHUNK])
                        if stored.read(len(chunk)) != chunk:
                            return None
                        digest.update(chunk)
        except (OSError, RejectedError):
            return None
        return FileEntry(path.name, size, digest.hexdigest())


def repair_shared_files(volume: Volume, files: Mapping[str, CheckpointFile]) -> None:
    """Replace the damaged shared files of checkpoints by the entries of `files` that have the original's digest."""
    for name in filter(is_shared_file, files):
        with suppress(OSError):
            draft = volume.create_draft(0)
            try:
                FileWriter().write(draft, name, files[name])
            finally:
                volume.try_discard(draft)


def distrust(path: Path) -> None:
    """Make all writers compare a shared file again before they link to it."""
    with suppress(OSError):
        os.utime(path, follow_symlinks=False)


def count_linked_bytes(checkpoint: Path, entries: tuple[FileEntry, ...]) -> int:
    """Return the size of the files that a checkpoint shares with others. Raises OSError."""
    shared = {checkpoint / entry.name: entry.bytes for entry in entries if is_shared_file(entry.name)}
    return sum(size for path, size in shared.items() if path.exists() and path.lstat().st_nlink > 1)


def _replace_if_listed(checkpoint: Path, source: Path, entry: FileEntry) -> None:
    """Put an intact file into a checkpoint whose own differs from it, although its manifest lists the same digest."""
    with suppress(OSError, RejectedError):
        with CheckpointReader(checkpoint) as reader:
            if entry not in reader.read_manifest()[0].files:
                return
        link = source.with_name(f".{source.name}.tmp")
        os.link(source, link)
        try:
            link.replace(checkpoint / entry.name)
        finally:
            link.unlink(missing_ok=True)
        sync_directory(checkpoint)
        logger.warning("%s was damaged or missing, and was written again from the model", checkpoint / entry.name)


def _get_signature(path: Path) -> _Signature:
    status = path.lstat()
    return status.st_ino, status.st_size, status.st_mtime_ns
