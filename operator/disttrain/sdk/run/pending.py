"""Remembers on this machine which uploads are unfinished, so that repeating a killed command reuses its claim.

Every run gets a new name. Without this record, each command that is killed or loses its connection before it can clean
up would leave another claim. A record is an empty file that has the job's name and is locked while its process lives.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Self

from disttrain.sdk.locks import try_lock


class PendingUpload:
    """The record of one upload. Use it as a context manager, which releases the lock and keeps the record.

    Without a writable cache directory or file locks, nothing is recorded.

    Args:
        key: Identifies the runs that may take over each other's claim.
    """

    def __init__(self, key: str) -> None:
        cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111 - It does not raise.
        digest = hashlib.sha256(key.encode(errors="replace")).hexdigest()[:16]
        self._directory = Path(cache, "disttrain", "uploads", digest)
        self._file: BinaryIO | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._release()

    def take_abandoned(self, is_usable: Callable[[str], bool]) -> str | None:
        """Take over the record of a process that has ended, and return its job name. Unusable ones are deleted."""
        with suppress(OSError):
            for path in sorted(self._directory.iterdir()):
                if self._lock(path, create=False):
                    if is_usable(path.name):
                        return path.name
                    self.forget()
        return None

    def remember(self, job: str) -> None:
        """Record that the claim of this job is about to be created."""
        if self._file is None:
            with suppress(OSError):
                self._directory.mkdir(parents=True, exist_ok=True)
                self._lock(self._directory / job, create=True)

    def forget(self) -> None:
        """Delete the record, so that no other run takes over the claim."""
        if self._file is not None:
            Path(self._file.name).unlink(missing_ok=True)
        self._release()

    def _lock(self, path: Path, *, create: bool) -> bool:
        if sys.platform == "win32":
            return False
        try:
            self._file = path.open("ab") if create else path.open("r+b")
            if not try_lock(self._file.fileno()):
                self._release()
            path.stat()  # Its owner may have deleted it just before it released the lock.
        except OSError:
            self._release()
        return self._file is not None

    def _release(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            file.close()
