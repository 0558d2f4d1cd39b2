"""The records of a script's saves, and the analysis of an interrupted save.

Each rank appends to its own file. A change is recorded together with the version of the file that it replaces, so the
file itself tells whether the change has happened.
"""

from __future__ import annotations

import json
import os
import re
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Literal

from disttrain_contract import env
from disttrain_runtime.instrumentation import records

_NOTE = re.compile(r"(/[^./]*|\.(txt|jsonl?|ya?ml|toml|[ct]sv|md|html|png|jpe?g|gif|svg|pdf|wav|mp\d))(\.te?mp)?$")
_LOG_OR_CACHE = re.compile(r"(^|/)(__pycache__|\.cache|\.triton|torchinductor_[^/]*|wandb)/|tfevents|\.(log|lock)$")
_TAIL_BYTES = 64 * 1024
Action = Literal["write", "tensors", "done", "remove", "mkdir", "step", "exit"]
"""`tensors` and `done` enclose a call of `torch.save` or safetensors. `step` shows that all ranks have finished the
save, and `exit` that this rank has written all that it meant to."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One line of a journal."""

    job_uid: str
    incarnation: int
    count: int
    """The steps since the start of the process, because not every rank may know at which step it has resumed."""
    step: int
    rank: int
    ranks: int
    time: float
    action: Action
    path: str = ""
    version: str = ""
    """The file's version before the change. See `read_version`."""
    backup: str = ""
    """The name under which that version is kept, if there was room for it."""
    is_background: bool = False
    step_seconds: float = 0.0
    """The mean duration of the process's steps."""


@dataclass(slots=True)
class Save:
    """The entries of all ranks for one step."""

    first: Entry
    changes: dict[str, Entry] = field(default_factory=dict)
    """The first change to each file."""
    writes: dict[str, Entry] = field(default_factory=dict)
    """The files that were written and not removed again, each with its version before the save."""
    unfinished: set[str] = field(default_factory=set)
    """The files that `torch.save` or safetensors was still writing."""
    folders: set[str] = field(default_factory=set)
    """The new folders."""
    is_finished: bool = False
    exited_ranks: set[int] = field(default_factory=set)
    stepped_ranks: set[int] = field(default_factory=set)

    @property
    def group(self) -> str:
        """The job and its incarnation."""
        return f"{self.first.job_uid}-{self.first.incarnation}"

    @property
    def name(self) -> str:
        """The start of the names of the files that concern this save."""
        return f"{self.group}-{self.first.count}{'b' * self.first.is_background}"

    def add(self, entry: Entry) -> None:
        """Apply an entry."""
        path = entry.path
        if entry.action in ("step", "exit"):
            (self.stepped_ranks if entry.action == "step" else self.exited_ranks).add(entry.rank)
            self.is_finished = bool(self.stepped_ranks)
        elif entry.action == "mkdir":
            self.folders.add(path)
        else:
            first = self.changes.setdefault(path, entry)
            self.writes[path] = replace(entry, version=first.version)
            (self.unfinished.add if entry.action == "tensors" else self.unfinished.discard)(path)
            if entry.action == "remove":
                del self.writes[path]


@dataclass(frozen=True, slots=True)
class Interruption:
    """The files that a save has written, and the files that it would probably have written next."""

    newer: frozenset[str]
    older: frozenset[str]


def get_directory() -> Path:
    """Return the directory of the journals and the backups, which may not exist yet."""
    return records.get_records_directory() / "files"


def get_root() -> str:
    """Return the real path of the job's directory, with a slash at its end."""
    return os.path.realpath(os.environ.get(env.JOB_DIR, os.sep)).rstrip(os.sep) + os.sep


def get_group() -> str:
    """Return the value of `Save.group` for the saves of this process."""
    return f"{records.get_job_uid()}-{records.get_incarnation()}"


def get_kind(path: str) -> str:
    """Return the pattern that the paths of one file have in common in all saves."""
    return re.sub(r"\d+", "0", path)


def is_state(path: str) -> bool:
    """Return whether a file may hold tensors, as opposed to a marker, a pointer, a table or a picture."""
    return _NOTE.search(path) is None


def is_log_or_cache(path: str) -> bool:
    """Return whether a file is no part of any save."""
    return _LOG_OR_CACHE.search(path) is not None


def is_folder(path: str) -> bool:
    """Return whether a path is a directory, and not a link to one."""
    return os.path.isdir(path) and not os.path.islink(path)  # noqa: PTH112, PTH114 - they ignore all errors


def read_version(path: str | Path) -> str:
    """Return the size and the modification time of a file, the target of a symbolic link, or else an empty string."""
    with suppress(OSError, ValueError):
        status = Path(path).lstat()
        if stat.S_ISLNK(status.st_mode):
            return f"->{Path(path).readlink()}"
        return f"{status.st_size}-{status.st_mtime_ns}" if stat.S_ISREG(status.st_mode) else ""
    return ""


def resolve_path(file: object, directory_fd: int | None = None) -> str | None:
    """Return the real path for an argument of `open`, or None if it is a descriptor or is invalid.

    With `directory_fd`, which is -1 for the working directory, the file itself may be a symbolic link.
    """
    if isinstance(file, str | bytes | os.PathLike):
        with suppress(OSError, ValueError):
            if directory_fd is None:
                return os.path.realpath(os.fsdecode(file))
            path = Path(f"/proc/self/fd/{directory_fd}" if directory_fd >= 0 else "", os.fsdecode(file))
            return str(Path(os.path.realpath(path.parent), path.name))
    return None


def encode(entry: Entry) -> str:
    """Return the text to append to a journal."""
    entry = replace(entry, path=entry.path.removeprefix(get_root()))  # Another pod may have the directory elsewhere.
    return "\n" + json.dumps(asdict(entry))  # The previous line may have been cut short.


def read_entries(paths: Iterable[Path], root: str = "") -> list[Entry]:
    """Return the entries of these journals. `root` is the job's directory, if this process is no rank."""
    entries, root = [], root or get_root()
    for path in paths:
        for line in path.read_text(errors="replace").splitlines():
            with suppress(ValueError, TypeError):
                entry = Entry(**json.loads(line))
                entries.append(replace(entry, path=entry.path and str(Path(root, entry.path))))
    return entries


def has_open_save(path: Path) -> bool:
    """Return whether the rank of this journal has changed files, and has made no step since."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - _TAIL_BYTES))
        for line in reversed(file.read().splitlines()):
            with suppress(ValueError, TypeError):
                if not (entry := Entry(**json.loads(line))).is_background:
                    return entry.action not in ("step", "exit")
    return False


def shorten(path: Path, length: int) -> None:
    """Reduce a journal to its last entries, and the ones for the files of `torch.save` and safetensors that exist."""
    entries = read_entries([path])
    older = {entry.path: entry for entry in entries[:-length] if entry.action == "done" and read_version(entry.path)}
    path.with_suffix(".tmp").write_text("".join(map(encode, [*older.values(), *entries[-length:]])))
    path.with_suffix(".tmp").replace(path)


def read_saves() -> list[Save]:
    """Return the saves of all ranks, oldest first."""
    return list_saves(read_entries(get_directory().glob("rank-*.jsonl")))


def list_saves(entries: Sequence[Entry]) -> list[Save]:
    """Group entries into saves, oldest first. The clocks of different pods decide only the order of jobs."""
    jobs = list(dict.fromkeys(entry.job_uid for entry in sorted(entries, key=lambda entry: entry.time)))
    saves: list[Save] = []
    latest: dict[bool, Save] = {}
    counts: dict[int, int] = {}
    for entry in sorted(entries, key=lambda entry: (jobs.index(entry.job_uid), entry.incarnation, entry.count)):
        save = latest.get(entry.is_background)
        if entry.is_background:  # The threads of different ranks may begin in different steps.
            is_same = counts.setdefault(entry.rank, entry.count) == entry.count
        else:
            is_same = save is not None and save.first.count == entry.count
        if save is None or not is_same or save.group != f"{entry.job_uid}-{entry.incarnation}":
            save = latest[entry.is_background] = Save(entry)
            saves.append(save)
            counts = {entry.rank: entry.count} if entry.is_background else counts
        save.add(entry)
    return saves


def find_incomplete_folder(last: Save, earlier: Sequence[Save]) -> str | None:
    """Return a new folder that lacks tensors: they were being written, or every earlier such folder had them."""
    if not last.is_finished:
        for folder in sorted(last.folders, reverse=True):
            if any(path.startswith(folder + os.sep) for path in last.unfinished):
                return folder
            prefix = get_kind(folder) + os.sep
            contents = [
                Counter((kind, w.rank) for p, w in save.writes.items() if (kind := get_kind(p)).startswith(prefix))
                for save in (last, *earlier)
                if save is last or (save.first.ranks == last.first.ranks and prefix[:-1] in map(get_kind, save.folders))
            ]
            found, *others = contents
            if others:
                for kind, rank in others[-1]:
                    if (
                        is_state(kind)
                        and rank not in last.exited_ranks
                        and all(o[kind, rank] > found[kind, rank] for o in others)
                    ):
                        return folder
    return None


def find_damage(last: Save, earlier: Sequence[Save], get_version: Callable[[str], str]) -> set[str]:
    """Return the files that a save has torn, or has removed before writing their successors."""
    changes = {path: e for path, e in last.changes.items() if not last.is_finished and e.rank not in last.exited_ranks}
    versions = {path: version for path, e in changes.items() if (version := get_version(path)) != e.version}
    torn = {
        path
        for path, version in versions.items()
        if path in last.unfinished or (version.startswith("0-") and _has_content(changes[path].version))
    }
    removed = {path for path, version in versions.items() if not version}
    replaced = {get_kind(path) for path in last.writes if path not in torn and _has_content(get_version(path))}
    saved = {path for save in earlier for path in save.writes}
    is_lost = any(get_kind(path) not in replaced and (is_state(path) or path in saved) for path in removed)
    return torn | removed if is_lost else torn


def _has_content(version: str) -> bool:
    return version[:2] not in ("", "0-")


def find_interruption(last: Save, earlier: Sequence[Save], get_version: Callable[[str], str]) -> Interruption | None:
    """Return the two sides of the last save, or None if it is complete or has changed nothing.

    A file was left behind if its write was begun and not completed, or if every earlier save of one of the new files
    included it. The latter is not true of a `best.pt` once `last.pt` has been saved without it.
    """
    newer = {path for path, write in last.writes.items() if get_version(path) not in ("", write.version)}
    older = set(last.unfinished)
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
