"""Chooses where the entries and the backups of a path go, so that a file elsewhere never waits for the job's volume."""

from __future__ import annotations

import hashlib
import os
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from disttrain_contract import env, paths
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import journal
from disttrain_runtime.instrumentation.rollback.undo_log import UndoLog
from disttrain_runtime.system.mounts import find_mount
from disttrain_runtime.system.volume_state import is_volume_hanging

_READ_SECONDS = 2.0
_MAX_FOLDERS = 1024


class TimedCalls:
    """Runs functions that may hang on a volume, one at a time."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._thread: threading.Thread | None = None

    def run(self, function: Callable[[], object]) -> bool:
        """Return whether a function has ended in time. While an earlier one hangs, return False at once."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=function, name="disttrain-files", daemon=True)
            self._thread.start()
            self._thread.join(self._seconds)
            return not self._thread.is_alive()
        return False


class Place(NamedTuple):
    """The log for a path, and the directory for its backups, which is on the path's own mount."""

    log: UndoLog
    backups: Path


class Places:
    """The undo logs of this process: one on the job's volume, and one that is lost with the pod, as its files are.

    Attributes:
        logs: The logs that have been read, by whether they are on the volume and by rank.
        backup_directories: The directories that `find` has returned.
    """

    def __init__(self) -> None:
        self.logs: dict[tuple[bool, int], UndoLog] = {}
        self.backup_directories: set[Path] = set()
        self._calls = TimedCalls(_READ_SECONDS)
        self._folders: dict[Path, tuple[bool, Path | None]] = {}

    @cached_property
    def root(self) -> str:
        """The job's directory, with a slash at its end."""
        found = [os.environ.get(env.JOB_DIR, "").rstrip(os.sep) + os.sep]
        self._calls.run(lambda: found.append(journal.get_root()))
        return found[-1]

    def open_log(self, rank: int, *, is_on_volume: bool) -> UndoLog:
        """Return a rank's log."""
        if (key := (is_on_volume, rank)) not in self.logs:
            in_pod = Path(tempfile.gettempdir(), f"disttrain-{records.get_job_uid()}")
            parent = Path(self.root, paths.LOGS, paths.SAVE_RECORDS) if is_on_volume else in_pod
            self.logs.setdefault(key, UndoLog(parent / paths.UNDO, rank, self.root))
        return self.logs[key]

    def read_logs(self, ranks: range, *, can_wait: bool) -> bool:
        """Add the logs of these ranks to `logs`, and return whether the volume has answered."""

        def read(is_on_volume: bool = True) -> None:
            for rank in ranks:
                self.open_log(rank, is_on_volume=is_on_volume)

        read(is_on_volume=False)
        if env.JOB_DIR in os.environ:
            if not can_wait:
                return self._calls.run(read)
            read()
        return True

    def find(self, path: str) -> Place:
        """Return the place for a real path."""
        if (found := self._folders.get(folder := Path(path).parent)) is None:
            if len(self._folders) >= _MAX_FOLDERS:
                self._folders.clear()
            found = self._folders[folder] = self._classify(folder)
        is_on_volume, backups = found
        if is_on_volume and backups is not None:  # The path is on another volume.
            is_on_volume = not is_volume_hanging() and self._calls.run(self._probe_volume)
        log = self.open_log(records.get_rank(), is_on_volume=is_on_volume)
        self.backup_directories.add(backups or log.directory)
        return Place(log, backups or log.directory)

    def _classify(self, folder: Path) -> tuple[bool, Path | None]:
        mount, has_volume = find_mount(folder), env.JOB_DIR in os.environ
        if has_volume and mount.point == find_mount(Path(self.root)).point:
            return True, None
        if mount.point == find_mount(Path(tempfile.gettempdir())).point:
            return False, None
        parents = [p for p in (folder, *folder.parents) if p.is_relative_to(mount.point) and os.access(p, os.W_OK)]
        job = hashlib.sha256(os.fsencode(self.root if has_volume else records.get_job_uid())).hexdigest()[:8]
        return has_volume and not mount.is_temporary, (parents or [folder])[-1] / f".disttrain-{job}" / paths.UNDO

    def _probe_volume(self) -> None:
        with suppress(OSError):
            os.utime(records.get_records_directory())
