"""Reads the history in a job's directory, whether that is on this machine or on a volume."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePosixPath
from threading import Lock
from typing import Protocol

from disttrain.dashboard import views
from disttrain.dashboard.views import Json
from disttrain_contract import paths
from disttrain_contract.history import MAX_HISTORY_BYTES, CurveBuilder, decode_records

_ROOT = PurePosixPath()


class FileReader(Protocol):
    """The files of a job. Paths are relative to its directory."""

    def read(self, path: PurePosixPath, offset: int, limit: int) -> bytes:
        """Return at most `limit` bytes of a file, and none if it does not exist."""

    def list_sizes(self, directory: PurePosixPath) -> Mapping[str, int]:
        """Return the size of each entry of a directory by name, and nothing if it does not exist."""


class HistoryReader:
    """Follows a job's history file, reading only the appended lines. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._version: object = None
        self._reset()

    def _reset(self) -> None:
        self._builder = CurveBuilder()
        self._offset = 0
        self._last_line = b""

    def read(self, files: FileReader, job_uid: str, version: object = None) -> Json:
        """Return the job's curves.

        Args:
            files: The job's files.
            job_uid: The job's UID.
            version: Identifies a state of the job in which the file does not change, so that it is read only once. If
                None, the file is always read.
        """
        with self._lock:
            if version is None or version != self._version:
                self._read_new_lines(files)
                self._version = version
            return views.describe_history(self._builder, job_uid)

    def _read_new_lines(self, files: FileReader) -> None:
        path = paths.history_file(_ROOT)
        limit = 2 * MAX_HISTORY_BYTES
        data = files.read(path, self._offset - len(self._last_line), limit)
        if not data.startswith(self._last_line):  # The file was downsampled.
            data = files.read(path, 0, limit)
            self._reset()
        new = data[len(self._last_line) : data.rfind(b"\n") + 1]
        if new:
            self._builder.add(decode_records(new))
            self._offset += len(new)
            self._last_line = new[new.rfind(b"\n", 0, -1) + 1 :]
