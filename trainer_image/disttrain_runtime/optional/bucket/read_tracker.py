"""Records which files any process reads, with inotify. Access times are turned off on many nodes."""

from __future__ import annotations

import os
import posixpath
import select
import struct
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path, PurePosixPath

from disttrain_runtime.system import syscalls

MAX_WATCHES = 4096
"""All pods of a user on a node share the kernel's limit."""
_OPEN, _CLOSE_NOWRITE, _CREATE = 0x20, 0x10, 0x100
_WRITES = 0x8 | 0x80  # IN_CLOSE_WRITE and IN_MOVED_TO
_REMOVALS = 0x40 | 0x200  # IN_MOVED_FROM and IN_DELETE
_OVERFLOW, _IGNORED, _IS_DIRECTORY = 0x4000, 0x8000, 0x40000000
_EVENT = struct.Struct("iIII")

Read = tuple[int, dict[str, int]]
"""When a file was opened, and when each of its folders had last been listed, in nanoseconds since the epoch."""


class ReadTracker:
    """Watches folders below `root`, and the new folders in them. Names are relative to `root`.

    Attributes:
        is_complete: Whether every folder could be watched.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._lock = threading.RLock()
        self._fd: int | None = None
        self._folders: dict[int, str] = {}
        self._own_opens: Counter[str] = Counter()
        self._listed: dict[str, int] = {}
        self._opened: dict[str, Read] = {}
        self._written: dict[str, int] = {}
        self._reads: dict[str, Read] = {}
        self.is_complete = True

    def watch(self, folder: str) -> None:
        """Start watching a folder. This may be repeated."""
        with self._lock:
            try:
                if self._fd is None:
                    self._fd = syscalls.inotify_init()
                    os.set_blocking(self._fd, False)
                    threading.Thread(target=self._run, args=(self._fd,), name="read-tracker", daemon=True).start()
                if len(self._folders) < MAX_WATCHES:
                    mask = _OPEN | _CLOSE_NOWRITE | _CREATE | _WRITES | _REMOVALS
                    self._folders[syscalls.inotify_add_watch(self._fd, os.fsencode(self._root / folder), mask)] = folder
                else:
                    self.is_complete = False
            except OSError as error:
                self.is_complete &= isinstance(error, FileNotFoundError)

    def ignore_next_open(self, name: str) -> None:
        """Announce that the caller opens a file or lists a folder itself."""
        with self._lock:
            if self._fd is not None:
                self._own_opens[name] += 1

    def list_reads(self) -> dict[str, Read]:
        """Return the last read of each file that has not been changed since, in the order of these reads."""
        with self._lock:
            self._handle_events()
            self._own_opens.clear()  # An open has failed, or its folder is not watched.
            return dict(self._reads)

    def clear(self) -> None:
        """Forget all reads and writes."""
        with self._lock:
            self._handle_events()
            for times in (self._listed, self._opened, self._written, self._reads):
                times.clear()

    def pop_write_time(self, name: str) -> int | None:
        """Return when a file was first written since the previous call, in nanoseconds since the epoch."""
        with self._lock:
            return self._written.pop(name, None)

    def _run(self, fd: int) -> None:
        poll = select.poll()
        poll.register(fd, select.POLLIN)
        while poll.poll():
            with self._lock:
                self._handle_events()

    def _handle_events(self) -> None:
        with suppress(BlockingIOError):
            while self._fd is not None:
                data, offset = os.read(self._fd, 64 * 1024), 0
                while offset < len(data):
                    watch, mask, _, length = _EVENT.unpack_from(data, offset)
                    offset += _EVENT.size + length
                    entry = os.fsdecode(data[offset - length : offset].rstrip(b"\0"))
                    if mask & _OVERFLOW:
                        self.is_complete = False
                    elif mask & _IGNORED:
                        self._folders.pop(watch, None)
                    elif (folder := self._folders.get(watch)) is not None:
                        self._handle_event(posixpath.join(folder, entry) if entry else folder, mask, bool(entry))

    def _handle_event(self, name: str, mask: int, is_entry: bool) -> None:
        if mask & _IS_DIRECTORY and is_entry:  # The folder's own watch reports its listings.
            if mask & _CREATE:
                self.watch(name)
        elif mask & _OPEN:
            if self._own_opens[name] > 0:
                self._own_opens[name] -= 1
            elif is_entry:
                folders = (str(parent) if parent.name else "" for parent in PurePosixPath(name).parents)
                self._opened[name] = time.time_ns(), {f: self._listed[f] for f in folders if f in self._listed}
            else:
                self._listed[name] = time.time_ns()
        elif mask & (_WRITES | _REMOVALS):
            self._opened.pop(name, None)
            self._reads.pop(name, None)
            if mask & _WRITES:
                self._written.setdefault(name, time.time_ns())
            else:
                self._written.pop(name, None)
        elif mask & _CLOSE_NOWRITE and name in self._opened:  # Only now is the mode of the open known.
            self._reads.pop(name, None)
            self._reads[name] = self._opened.pop(name)
