"""`FileHistory`: the changes that training has made to each path, so that a later start knows them instead of guessing.

It holds only names and steps. A file that is written in every step costs one line.
"""

from __future__ import annotations

import json
import os
import threading
from collections import deque
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path

from disttrain_contract.compat import StrEnum
from disttrain_runtime.instrumentation import records
from disttrain_runtime.system.volume_state import is_volume_hanging, run_or_defer

MAX_PATHS = 4096
"""The limit for each kind of change, for scripts that write a file for each sample. The oldest are forgotten."""

_MAX_EAGER_WRITES = 32
"""Further written files are stored with the next snapshot. No recovery skips their steps before that."""

Position = tuple[int, int]
"""The number of the training call in its process, and the number of completed steps."""


class Change(StrEnum):
    """What the script has done to a path."""

    WRITTEN = "written"
    APPENDED = "appended"
    STARTED = "started"
    """It was missing or empty when training first appended to it. Its position begins with `FileState.call_id`."""
    CREATED = "created"
    """By an operation that fails if the name is taken."""
    RENAMED = "renamed"
    """It is the new name of a folder."""
    REMOVED = "removed"


_NAME_CHANGES = (Change.CREATED, Change.RENAMED, Change.REMOVED)
"""Only the last of these changes to a path counts."""


class _Changes:
    """The position of each change, by its kind and its path."""

    def __init__(self, file: Path | None = None) -> None:
        self.paths: dict[Change, dict[str, Position]] = {change: {} for change in Change}
        with suppress(OSError):
            for line in file.read_text(errors="replace").splitlines() if file else ():
                with suppress(ValueError, TypeError):  # A kill may have cut the line short.
                    change, path, call, step = json.loads(line)
                    self.add(Change(change), path, (call, step))

    def add(self, change: Change, path: str, position: Position) -> None:
        if change in _NAME_CHANGES:
            for other in _NAME_CHANGES:
                self.paths[other].pop(path, None)
        paths = self.paths[change]
        paths[path] = position
        if len(paths) > MAX_PATHS:
            del paths[next(iter(paths))]


class FileHistory:
    """The history of one rank. It is read only when needed, and errors of the volume never reach the script."""

    def __init__(self) -> None:
        self._own = _Changes()
        self._num_lines = self._num_new = 0
        self._unstored: deque[str] = deque(maxlen=MAX_PATHS)
        self._lock = threading.RLock()
        self._pid = os.getpid()

    def add(self, change: Change, path: str, position: Position) -> None:
        """Record a change by this process."""
        if self._pid != os.getpid():  # A forked child may have inherited the lock while it was held.
            self._pid, self._lock = os.getpid(), threading.RLock()
        with self._lock:
            if path in self._own.paths[change] and change not in _NAME_CHANGES:
                return
            self._own.add(change, path, position)
            self._unstored.append(_encode(change, path, position))
            self._num_new += 1
        if change is not Change.WRITTEN or self._num_new <= _MAX_EAGER_WRITES:
            self._store()

    def flush(self) -> None:
        """Store all changes, for a snapshot."""
        self._num_new = 0
        self._store()

    def _store(self) -> None:
        with self._lock:  # The script's file may be elsewhere, and must not wait for the job's volume.
            if self._unstored and not is_volume_hanging():
                run_or_defer(partial(self._append, [self._unstored.popleft() for _ in range(len(self._unstored))]))

    def find_earlier(self, change: Change, path: str) -> Position | None:
        """Return where an earlier process has created or removed a path, unless this process has done either since."""
        if any(path in self._own.paths[each] for each in _NAME_CHANGES) or is_volume_hanging():
            return None
        return self._stored.paths[change].get(path)

    def find_writes(self, path: str) -> Change | None:
        """Return how any rank has written a file during training, or None if none is known to have done so."""
        kinds = (Change.APPENDED, Change.WRITTEN)
        is_own = any(path in self._own.paths[kind] for kind in kinds)
        known = [self._own] if is_own or is_volume_hanging() else self._all_ranks
        return next((kind for kind in kinds if any(path in each.paths[kind] for each in known)), None)

    def list_own(self, change: Change) -> list[str]:
        """Return the paths that this process has changed in one way, oldest first."""
        with self._lock:
            return list(self._own.paths[change])

    def list_started(self) -> dict[str, Position]:
        """Return where the earlier processes of any rank have begun a file by appending to it."""
        return {path: at for each in self._all_ranks for path, at in each.paths[Change.STARTED].items()}

    def has_started(self, path: str) -> bool:
        """Return whether an earlier process of this rank has begun a file by appending to it."""
        return path in self._stored.paths[Change.STARTED]

    def list_written(self) -> set[str]:
        """Return the files that any rank has written during training."""
        return {p for each in self._all_ranks for kind in (Change.APPENDED, Change.WRITTEN) for p in each.paths[kind]}

    @cached_property
    def _stored(self) -> _Changes:
        return _Changes(_locate_file())

    @cached_property
    def _all_ranks(self) -> list[_Changes]:
        with suppress(OSError):
            return [_Changes(file) for file in _locate_file().parent.glob("changes-*.jsonl")]
        return []

    def _append(self, lines: list[str]) -> None:
        file = _locate_file()
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as stream:
            stream.writelines(lines)
        self._num_lines += len(lines)
        if self._num_lines >= MAX_PATHS:
            self._num_lines = 0
            kinds = _Changes(file).paths.items()
            records.replace_record(file, "".join(_encode(c, *entry) for c, paths in kinds for entry in paths.items()))


def list_saved_paths(directory: Path) -> set[str]:
    """Return the paths that any rank has written or created, given the directory of the records. Raises OSError."""
    histories = [_Changes(file) for file in directory.glob("changes-*.jsonl")]
    kinds = (Change.WRITTEN, Change.CREATED, Change.RENAMED)
    return {path for each in histories for kind in kinds for path in each.paths[kind]}


def _locate_file() -> Path:
    return records.get_records_directory() / f"changes-{records.get_rank()}.jsonl"


def _encode(change: Change, path: str, position: Position) -> str:
    return "\n" + json.dumps([change, path, *position])
