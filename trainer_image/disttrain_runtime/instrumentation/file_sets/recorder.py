"""Records the files that a rank writes in a save, and keeps their previous versions until its next step.

`atomic_save` announces the files of `torch.save` and safetensors. The interpreter's audit events (PEP 578) show the
others, such as a JSON file with the step, or a file that the script renames into place. Appending, as to a log, is
ignored. A step without a save writes nothing.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.file_sets import journal
from disttrain_runtime.rank.features import guarded

MAX_FILES = 256
"""The limit on a rank's files in one save, for scripts that write a file for each sample."""
MAX_COPIED_BYTES = 64 * 1024
"""Files up to this size are copied. Larger ones get a hard link, which is of use only if they are replaced."""
SPARE_COPIES = 3
"""A file is kept only if the volume has room for this many times its size, besides once for each rank."""


@dataclass(frozen=True, slots=True)
class _PreviousFile:
    version: str
    status: os.stat_result | None = None
    content: bytes | None = None


class SaveRecorder:
    """Writes one rank's journal. Errors of the volume are ignored, so that they do not fail the script's save."""

    def __init__(self, directory: Path, is_active: Callable[[], bool]) -> None:
        self._directory = directory
        self._is_active = is_active
        self._own_prefix = os.path.realpath(directory.parent) + os.sep
        self._lock = threading.RLock()
        self._step = 0
        self._recorded: set[str] = set()
        self._deferred: dict[str, _PreviousFile] = {}
        """The files written since the last step. They are recorded only if a save follows."""
        self._backups: list[Path] = []

    @property
    def is_saving(self) -> bool:
        """Whether a save has begun since the last step."""
        return bool(self._recorded)

    @guarded(journal.FEATURE)
    def end_step(self) -> None:
        """End the current save, if there is one. The first call starts the recording."""
        with self._lock:
            if self._step == 0:
                sys.addaudithook(self._handle_event)
                self._backups = list(self._directory.glob(f"backup-{records.get_rank()}-*"))
            if self._recorded:
                self._append(has_stepped=True)
            self._step += 1
            self._recorded.clear()
            self._deferred.clear()
            while self._backups:
                with suppress(OSError):
                    self._backups.pop().unlink()

    @guarded(journal.FEATURE)
    def record_exit(self) -> None:
        """Record a normal exit. The last rank to finish the save removes the backups of all."""
        if not self._recorded:
            return
        self._append(has_exited=True)
        with suppress(OSError):
            saves = journal.list_saves(journal.read_entries(self._directory))
            if saves and journal.find_interruption(saves[-1], saves[:-1], journal.read_version) is None:
                for path in self._directory.glob("backup-*"):
                    path.unlink(missing_ok=True)

    @guarded(journal.FEATURE)
    def record_write(self, file: object, *, is_save: bool) -> None:
        """Record that a file is about to be written, by a function that saves tensors if `is_save` is set."""
        if self._step == 0 or not self._is_active() or len(self._recorded) >= MAX_FILES:
            return
        path = journal.resolve_path(file)
        if path is None or path.startswith(self._own_prefix) or "__pycache__" in path:
            return
        with self._lock:
            if path in self._recorded:
                return
            if path not in self._deferred and (is_save or len(self._deferred) < MAX_FILES // 2):
                self._deferred[path] = _read_previous_file(Path(path))
            while self._deferred and (is_save or self._recorded):
                written, previous = self._deferred.popitem()
                self._recorded.add(written)
                backup = self._keep_file(written, previous)
                has_tensors = is_save and written == path
                self._append(path=written, version=previous.version, backup=backup, has_tensors=has_tensors)

    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_TRUNC:
            self.record_write(arguments[0], is_save=False)
        elif event == "os.rename":
            self.record_write(arguments[1], is_save=False)

    def _keep_file(self, path: str, previous: _PreviousFile) -> str:
        """Create a backup that has the file's previous version if possible, and return its name."""
        if (status := previous.status) is None:
            return ""
        backup = self._directory / f"backup-{records.get_rank()}-{uuid.uuid4().hex}"
        self._backups.append(backup)
        copies = SPARE_COPIES + int(os.environ.get("WORLD_SIZE", "1"))
        with suppress(OSError):
            self._directory.mkdir(parents=True, exist_ok=True)
            if self._directory.stat().st_dev != status.st_dev:
                return ""
            if previous.content is not None:
                backup.touch(mode=status.st_mode)
                backup.write_bytes(previous.content)
                os.utime(backup, ns=(status.st_atime_ns, status.st_mtime_ns))
            elif shutil.disk_usage(path).free > copies * status.st_size:
                os.link(path, backup)
        return backup.name

    def _append(self, **fields: Any) -> None:
        entry = journal.Entry(
            job_uid=records.get_job_uid(),
            incarnation=records.get_incarnation(),
            step=self._step,
            rank=records.get_rank(),
            time=time.time(),  # noqa: TID251 - it orders the entries of different jobs
            **fields,
        )
        with suppress(OSError):
            self._directory.mkdir(parents=True, exist_ok=True)
            journal.append_entry(self._directory, entry)


def _read_previous_file(path: Path) -> _PreviousFile:
    if version := journal.read_version(path):
        with suppress(OSError):
            status = path.stat()
            return _PreviousFile(version, status, path.read_bytes() if 0 < status.st_size <= MAX_COPIED_BYTES else None)
    return _PreviousFile(version)
