"""`Rollback`: returns paths to the state that their entries describe.

It deletes nothing, and may be killed and run again.
"""

from __future__ import annotations

import os
import shutil
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.rollback.undo_log import LENGTHS, NEW, Entry, measure

_MAX_FLAG_BYTES = 1024


def select_first(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries that describe the oldest mark, from the entries of all ranks that share a file system."""

    def order(entry: Entry) -> tuple[object, ...]:
        # If several ranks hold a table open, only the last one to flush has measured the rows of all.
        is_flushed = entry.kind == "flushed"
        return not entry.call, entry.mark, not is_flushed, -entry.time if is_flushed else entry.time

    first: dict[tuple[str, str], Entry] = {}
    for entry in sorted(entries, key=order):
        if (entry.path, "contents") not in first:  # A later length belongs to other contents.
            first.setdefault(entry.key, entry)
    return list(first.values())


def is_missing(entry: Entry) -> bool:
    """Return whether an entry makes a complete rollback impossible."""
    if entry.kind != "file" or entry.is_lenient:
        return entry.kind == "gap"
    return not entry.has_backup() and journal.read_version(entry.path) != entry.version


def find_flags(entries: Sequence[Entry]) -> set[str]:
    """Return the small new files with which a script may remember a failure, such as the number of a batch to skip.

    A file that belongs to a save or to a series is no flag, because it may name files that the rollback takes away.
    """
    changes = [e for e in entries if e.kind not in LENGTHS and not is_table(e.path) and not is_folder(e.path)]
    steps, kinds = Counter(e.step for e in changes), Counter(journal.get_kind(e.path) for e in changes)
    single = (e.path for e in changes if e.kind == "absent" and steps[e.step] == kinds[journal.get_kind(e.path)] == 1)
    sizes = {path: journal.read_version(path).partition("-")[0] for path in single}
    return {path for path, size in sizes.items() if size and int(size) <= _MAX_FLAG_BYTES}


class Rollback:
    """One rank's part of a rollback. All ranks finish `remove_new_files` before any goes on, and so on.

    Attributes:
        lenient: The entries whose paths stay as they are.
    """

    def __init__(
        self,
        entries: Sequence[Entry],
        open_paths: Collection[str],
        locate_undone: Callable[[str], Path],
        *,
        is_complete: bool,
    ) -> None:
        """Plan the rollback.

        Args:
            entries: This rank's share of the result of `select_first`.
            open_paths: The files that any rank holds open.
            locate_undone: Returns a new place for the present version of a file.
            is_complete: Whether all earlier versions exist. Otherwise the newer files may be the only usable ones, so
                they stay, and only renames are undone.
        """
        self._open = open_paths
        self._locate_undone = locate_undone
        self._lengths = [entry for entry in entries if entry.kind in LENGTHS]
        self._entries: list[Entry] = []
        self.lenient: list[Entry] = []
        moved = {_identify(e.backup) for e in entries if e.has_backup()} & {_identify(e.path) for e in entries}
        for entry in sorted(entries, key=lambda entry: entry.path):
            is_moved = not moved.isdisjoint([_identify(entry.path), _identify(entry.backup)])
            is_log = entry.kind in NEW and is_table(entry.path)
            if entry.kind not in (*LENGTHS, "gap"):
                is_undone = not entry.is_lenient and (is_complete or is_moved or is_log or not entry.call)
                (self._entries if is_undone else self.lenient).append(entry)
        self._flags = find_flags(entries)
        # Decided now, because the files leave these folders first.
        self._filled = {
            e.path for e in self._entries if e.kind in NEW and any(map(self._is_output, list_files(e.path)))
        }

    def remove_new_files(self) -> None:
        """Move the files away that did not exist. Empty ones and the results of `find_flags` stay."""
        self._apply(NEW, self._remove_file)

    def remove_new_folders(self) -> None:
        """Likewise move the folders, with whatever else has written into them. One without output may be a flag."""
        self._apply(NEW, self._remove_folder)

    def put_back(self) -> None:
        """Put the earlier files and folders back."""
        self._apply(["folder"], lambda entry: Path(entry.path).mkdir(parents=True, exist_ok=True))
        self._apply(["file"], self._put_back)

    def cut_tables(self) -> None:
        """Remove the rows that repeated steps will write again."""
        for entry in self._lengths:
            length, path = int(entry.version.partition("-")[0]), Path(entry.path)
            with suppress(OSError):
                if path.stat().st_size > length and measure(entry.path, length) == entry.version:
                    with path.open("r+b") as table:
                        table.seek(length)
                        with self._locate_undone(entry.path).open("wb") as rows:
                            shutil.copyfileobj(table, rows)
                        table.truncate(length)

    def _apply(self, kinds: Collection[str], undo: Callable[[Entry], object]) -> None:
        for entry in (entry for entry in self._entries if entry.kind in kinds):
            try:
                undo(entry)
            except OSError:
                self.lenient.append(replace(entry, backup=""))

    def _is_output(self, path: str) -> bool:
        return _has_data(path) and path not in self._flags

    def _remove_file(self, entry: Entry) -> None:
        is_flag = entry.kind == "absent" and not self._is_output(entry.path)
        if journal.read_version(entry.path) and not is_flag and entry.path not in self._open:
            move_away(entry.path, self._locate_undone)

    def _remove_folder(self, entry: Entry) -> None:
        if is_folder(entry.path):
            files = list_files(entry.path)
            if any(path in self._open for path in files) or entry.path not in self._filled:
                self.lenient.append(entry)
            else:
                move_away(entry.path, self._locate_undone)

    def _put_back(self, entry: Entry) -> None:
        path = Path(entry.path)
        if not entry.has_backup():
            if is_missing(entry) and entry.call:  # The present file goes back to another name.
                move_away(entry.path, self._locate_undone)
            self.lenient.append(entry)
        elif _identify(entry.path) == _identify(entry.backup):
            return
        elif entry.path in self._open:
            shutil.copyfile(entry.backup, path)
        else:
            move_away(entry.path, self._locate_undone)
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.link(entry.backup, path, follow_symlinks=False)
            except OSError:
                backups.copy_file(Path(entry.backup), path)


def is_table(path: str) -> bool:
    """Return whether a file holds rows of data. Any other log may explain the failure, so it is never shortened."""
    return path.endswith((".csv", ".tsv", ".jsonl", ".ndjson")) or ".tfevents." in path


def is_folder(path: str) -> bool:
    """Return whether a path is a directory, and not a link to one."""
    return os.path.isdir(path) and not os.path.islink(path)  # noqa: PTH112, PTH114 - they ignore all errors


def list_tree(path: str) -> list[str]:
    """Return the paths below a folder, parents first."""
    walk = os.walk(path) if is_folder(path) else ()
    return [f"{parent}/{name}" for parent, folders, files in walk for name in (*folders, *files)]


def list_files(path: str) -> list[str]:
    """Return the files and the symbolic links below a folder."""
    return [name for name in list_tree(path) if not is_folder(name)]


def move_away(path: str, locate: Callable[[str], Path]) -> None:
    """Free a path, if it exists, by moving each of its files to where `locate` says."""
    for name in reversed([path, *list_tree(path)]):
        with suppress(FileNotFoundError):  # Another rank may move a folder around it.
            if is_folder(name):
                Path(name).rmdir()
            elif os.path.lexists(name):
                shutil.move(name, locate(name))


def find_free_name(path: Path) -> Path:
    """Create the folder of a path, and return the path, with a suffix if it is taken."""
    path.parent.mkdir(parents=True, exist_ok=True)
    return path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}") if os.path.lexists(path) else path


def _has_data(path: str) -> bool:
    return journal.read_version(path)[:2] not in ("", "0-")


def _identify(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.lstat(path)
        return status.st_dev, status.st_ino
    return None
