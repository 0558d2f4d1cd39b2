"""Records when files are opened by any process, with inotify. Access times are turned off on many nodes."""

from __future__ import annotations

import os
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.system import syscalls

MAX_WATCHES = 2048
"""All pods of a user on a node share the kernel's limit."""
_IN_OPEN = 0x20
_IN_IGNORED = 0x8000
_EVENT = struct.Struct("iIII")


class OpenTimes:
    """Watches regular files until they are replaced or deleted. A file that cannot be watched is never reported."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._names: dict[int, str] = {}
        self.times: dict[str, int] = {}
        """When each file was last opened, in nanoseconds since the epoch."""

    def watch(self, name: str, path: Path) -> None:
        """Start watching a file, and forget when it was opened before."""
        self.times.pop(name, None)
        with suppress(OSError):
            if self._fd is None:
                self._fd = syscalls.inotify_init()
                threading.Thread(target=self._read_events, args=(self._fd,), name="open-times", daemon=True).start()
            if len(self._names) < MAX_WATCHES:
                self._names[syscalls.inotify_add_watch(self._fd, os.fsencode(path), _IN_OPEN)] = name

    def _read_events(self, fd: int) -> None:
        while True:
            for watch, mask, _, _ in _EVENT.iter_unpack(os.read(fd, 256 * _EVENT.size)):
                if mask & _IN_IGNORED:
                    self._names.pop(watch, None)
                elif name := self._names.get(watch):
                    self.times[name] = time.time_ns()
