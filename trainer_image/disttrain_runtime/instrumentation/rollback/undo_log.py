"""One rank's entries about the states of paths before it changed them, and the backups of their contents."""

from __future__ import annotations

import json
import os
import shutil
import threading
import time
import uuid
import zlib
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

from disttrain_runtime.instrumentation.files import backups, journal

MAX_ENTRIES = 8192
"""The limit for scripts that write a file for each sample."""
MAX_SHARE = 0.25
"""The backups of all ranks take at most this share of the space that is still free."""
_TAIL_BYTES = 256
Kind = Literal["absent", "exclusive", "file", "folder", "length", "flushed", "undone", "gap"]
"""`exclusive` was absent and had to be.

`length` is a table's length before an append, and `flushed` at a mark. `undone`
is a newer file that a rollback has moved to `backup`. `gap` stands for changes that were not recorded."""
NEW = ("absent", "exclusive")
LENGTHS = ("length", "flushed")


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One line of an undo log.

    Attributes:
        call: Identifies the training call in all its attempts. It is empty for a change before the state is restored.
        mark: The number of the last mark, or for an undone file, of the restored mark.
        version: The result of `journal.read_version` for a file, and of `measure` for a length.
        is_lenient: Whether the path stays as it is, and only the error of the repeated operation is prevented.
            For an undone file, whether another program may have written it, so that it must not be deleted.
    """

    call: str
    mark: int
    step: int
    path: str
    kind: Kind
    version: str = ""
    backup: str = ""
    time: float = 0.0
    is_lenient: bool = False

    @property
    def key(self) -> tuple[str, str]:
        """The subject of the entry. Among entries with one key, a rollback uses the first."""
        return self.path, "length" if self.kind in LENGTHS else self.backup if self.kind == "undone" else "contents"

    def has_backup(self) -> bool:
        """Return whether the contents are still there. A write in place also changes a hard link."""
        return bool(self.backup) and journal.read_version(self.backup) == self.version


def measure(path: str, length: int | None = None) -> str:
    """Return a length in bytes, by default the file's, with a checksum of the bytes before it."""
    with Path(path).open("rb") as file:
        length = file.seek(0, os.SEEK_END) if length is None else length
        file.seek(max(0, length - _TAIL_BYTES))
        return f"{length}-{zlib.crc32(file.read(min(length, _TAIL_BYTES)))}"


def select_needed(entries: Sequence[Entry], call: str, recent: Collection[int], older: Collection[int]) -> list[Entry]:
    """Return the entries that a rollback to one of these marks needs. Only the `recent` marks keep their backups."""
    needed = []
    previous: dict[tuple[str, str], int] = {}
    for entry in (entry for entry in entries if entry.call):
        marks = range(0)
        if entry.call == call:
            marks = range(previous.get(entry.key, -1) + 1, entry.mark + 1)
            previous[entry.key] = entry.mark
        if entry.kind == "undone" or any(mark in marks for mark in recent):
            needed.append(entry)
        elif len(entries) < MAX_ENTRIES // 2 and (entry.call != call or any(mark in marks for mark in older)):
            needed.append(replace(entry, backup="") if entry.backup else entry)
    return needed


class UndoLog:
    """A file of entries, which the constructor reads. Errors of the volume never reach the script."""

    def __init__(self, directory: Path, rank: int, root: str) -> None:
        """Read a rank's log. Paths below `root` are stored without it, because the job's directory may move."""
        self.directory = directory
        self.entries: list[Entry] = []
        self._path = directory / f"rank-{rank}.jsonl"
        self._root = root
        self._lock = threading.RLock()
        with suppress(OSError):
            for line in self._path.read_text(errors="replace").splitlines():
                with suppress(ValueError, TypeError):
                    entry = Entry(**json.loads(line))
                    backup = entry.backup and str(Path(root, entry.backup))
                    self.entries.append(replace(entry, path=str(Path(root, entry.path)), backup=backup))

    def add(self, entry: Entry) -> None:
        """Append an entry. Its time follows the backup, so no rank has changed the file before the earliest time."""
        entry = replace(entry, time=time.time())  # noqa: TID251 - the time orders the entries of different ranks
        with self._lock, suppress(OSError):
            self.entries.append(entry)
            self.directory.mkdir(parents=True, exist_ok=True)
            with self._path.open("a") as file:
                file.write(self._encode(entry))

    def rewrite(self, select: Callable[[list[Entry]], list[Entry]]) -> None:
        """Replace the entries, and delete the backups that none of them needs any more."""
        with self._lock:
            previous, self.entries = self.entries, select(self.entries)
            if previous == self.entries:
                return
            try:
                self._path.with_suffix(".tmp").write_text("".join(map(self._encode, self.entries)))
                self._path.with_suffix(".tmp").replace(self._path)
            except OSError:  # An outdated entry would do more harm than a missing one.
                with suppress(OSError):
                    self._path.unlink()
            for backup in {e.backup for e in previous if e.kind == "file"} - {"", *(e.backup for e in self.entries)}:
                with suppress(OSError):
                    Path(backup).unlink()

    def _encode(self, entry: Entry) -> str:
        entry = replace(entry, path=entry.path.removeprefix(self._root), backup=entry.backup.removeprefix(self._root))
        return "\n" + json.dumps(asdict(entry))  # The previous line may have been cut short.


def back_up(path: str, directory: Path, *, is_in_place: bool, is_log: bool = False) -> str:
    """Keep a file in a directory, and return its name there, or nothing if that is not possible.

    Args:
        path: The file.
        directory: It should be on the same mount.
        is_in_place: Whether the file will be truncated, so that it needs a copy instead of a hard link.
        is_log: Whether its contents would never be written again, which is worth a copy of any size.
    """
    backup = directory / f"{'log' if is_log else 'backup'}-{uuid.uuid4().hex}"
    with suppress(OSError):
        directory.mkdir(parents=True, exist_ok=True)
        if not is_in_place:
            with suppress(OSError):
                os.link(path, backup, follow_symlinks=False)
                return str(backup)
        size = Path(path).lstat().st_size
        if is_log or size <= min(backups.MAX_COPIED_BYTES, measure_room(directory)):
            backups.copy_file(Path(path), backup)
            return str(backup)
    return ""


def limit_backups(directory: Path) -> None:
    """Delete the oldest backups until the others fit. A backup of a file that still has another name takes no room."""
    with suppress(OSError):
        held = []
        for path in directory.glob("backup-*"):
            with suppress(FileNotFoundError):  # Another rank may do the same.
                if (status := path.lstat()).st_nlink == 1:
                    held.append((status.st_mtime, status.st_size, path))
        room = measure_room(directory) if held else 0
        for _, size, path in sorted(held, reverse=True):
            if size > room:
                path.unlink(missing_ok=True)
            else:
                room -= size


def measure_room(directory: Path) -> float:
    """Return how many bytes the backups in a directory may take. Raises OSError."""
    space = shutil.disk_usage(directory)
    return MAX_SHARE * space.free if space.total else float("inf")
