"""The records of a script's saves, and the decision whether the last one was interrupted.

Each rank appends to its own file. A write is recorded together with the version of the file that it replaces, so the
file itself tells whether the write has happened.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from disttrain_runtime.instrumentation import records

FEATURE = "protection of checkpoints with several files"


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One line of a journal: a write, or the end of a rank's part of a save."""

    job_uid: str
    incarnation: int
    step: int
    """Counted from the start of the process, because not every rank may know at which step it has resumed."""
    rank: int
    time: float
    path: str = ""
    version: str = ""
    """The file's version before the write. See `read_version`."""
    backup: str = ""
    """The name under which that version is kept, if there was room for it."""
    has_tensors: bool = False
    """Whether `torch.save` or safetensors makes the write, which then always changes the version."""
    has_stepped: bool = False
    """The rank has made another step, which shows that all ranks have finished the save."""
    has_exited: bool = False
    """The rank has exited without an error, and so has written all that it meant to."""


@dataclass(slots=True)
class Save:
    """The entries of all ranks for one step."""

    group: str
    """Identifies the job and its incarnation."""
    step: int
    writes: dict[str, Entry] = field(default_factory=dict)
    """The first write to each path."""
    is_finished: bool = False
    exited_ranks: set[int] = field(default_factory=set)
    stepped_ranks: set[int] = field(default_factory=set)

    @property
    def name(self) -> str:
        """The start of the names of the files that concern this save."""
        return f"{self.group}-{self.step}"


@dataclass(frozen=True, slots=True)
class Interruption:
    """The files that a save has written, and those that it would probably have written next."""

    newer: frozenset[str]
    older: frozenset[str]


def get_directory() -> Path:
    """Return the directory of the journals and the backups, which may not exist yet."""
    return records.get_records_directory() / "files"


def read_version(path: str | Path) -> str:
    """Return the size and the modification time of a regular file, or an empty string for anything else."""
    try:
        status = Path(path).stat()
    except (OSError, ValueError):
        return ""
    return f"{status.st_size}-{status.st_mtime_ns}" if stat.S_ISREG(status.st_mode) else ""


def resolve_path(file: object) -> str | None:
    """Return the real path for an argument of `open`, or None if it is a descriptor or is invalid."""
    with suppress(OSError, ValueError):
        return os.path.realpath(os.fsdecode(file)) if isinstance(file, str | bytes | os.PathLike) else None
    return None


def append_entry(directory: Path, entry: Entry) -> None:
    """Add an entry to its rank's journal."""
    with (directory / f"rank-{entry.rank}.jsonl").open("a") as file:
        file.write("\n" + json.dumps(asdict(entry)))  # The previous line may have been cut short.


def read_entries(directory: Path) -> list[Entry]:
    """Return the entries of all ranks."""
    entries = []
    for path in directory.glob("rank-*.jsonl"):
        for line in path.read_text(errors="replace").splitlines():
            with suppress(ValueError, TypeError):
                entries.append(Entry(**json.loads(line)))
    return entries


def list_saves(entries: Sequence[Entry]) -> list[Save]:
    """Group entries into saves, oldest first. The clocks of different pods decide only the order of jobs."""
    jobs: dict[str, int] = {}
    saves: dict[tuple[int, int, int], Save] = {}
    for entry in sorted(entries, key=lambda entry: entry.time):
        position = (jobs.setdefault(entry.job_uid, len(jobs)), entry.incarnation, entry.step)
        save = saves.setdefault(position, Save(f"{entry.job_uid}-{entry.incarnation}", entry.step))
        if entry.path:
            save.writes.setdefault(entry.path, entry)
        if entry.has_exited:
            save.exited_ranks.add(entry.rank)
        if entry.has_stepped:
            save.stepped_ranks.add(entry.rank)
        save.is_finished |= entry.has_stepped
    return [saves[position] for position in sorted(saves)]


def find_interruption(last: Save, earlier: Sequence[Save], get_version: Callable[[str], str]) -> Interruption | None:
    """Return the two sides of the last save, or None if it is complete or has changed nothing.

    A file was left behind if its write was begun and not completed, or if every earlier save of one of the new files
    included it. The latter is not true of a `best.pt` once `last.pt` has been saved without it.
    """
    newer = {path for path, write in last.writes.items() if get_version(path) not in ("", write.version)}
    older = {path for path, write in last.writes.items() if write.has_tensors}
    if not last.is_finished:
        older.update(path for path, rank in _find_companions(newer, earlier).items() if rank not in last.exited_ranks)
    older = set(filter(get_version, older - newer))
    return Interruption(frozenset(newer), frozenset(older)) if newer and older else None


def _find_companions(paths: set[str], saves: Sequence[Save]) -> Mapping[str, int]:
    """Return the files that have always been saved together with one of `paths`, each with the rank that writes it."""
    companions = {}
    histories = {tuple(index for index, save in enumerate(saves) if path in save.writes) for path in paths}
    for history in filter(None, histories):
        for path, write in saves[history[-1]].writes.items():
            if all(path in saves[index].writes for index in history):
                companions[path] = write.rank
    return companions
