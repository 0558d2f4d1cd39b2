"""Injects a fault at the n-th file system call of the thread that writes checkpoints."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

CHANGES = ("open", "write", "fsync", "close", "mkdir", "rename", "replace", "rmdir", "unlink")
"""The `os` functions through which a commit changes the disk or learns of an error."""
SLOW_SECONDS = 1.0
_rename = os.rename


@dataclass(frozen=True)
class WriterFault:
    """A fault to inject at call number `at`, counting the functions in `calls` from 1."""

    at: int
    fault: str
    """`kill`, `power` (a kill that also loses unsynced data and renames), `slow`, or an errno number."""
    calls: tuple[str, ...] = CHANGES
    persistent: bool = False
    """Whether all later calls fail as well."""

    @contextmanager
    def injected(self) -> Iterator[None]:
        """Patch `os` inside the block. `kill` and `power` end this process, so use them in a child."""
        injector = _Injector(self)
        with pytest.MonkeyPatch.context() as patch:
            for name in self.calls:
                patch.setattr(os, name, injector.wrap(getattr(os, name)))
            yield


class _Injector:
    def __init__(self, spec: WriterFault) -> None:
        self.spec, self.count = spec, 0
        self._unflushed: dict[int, int] = {}
        """Maps the inode of each unsynced file to a descriptor, which stays valid across renames."""
        self._unflushed_names: list[tuple[Path, Path]] = []
        """(source, target) of each rename whose directory has not been synced."""

    def wrap(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if not threading.current_thread().name.startswith("disttrain-checkpoint"):
                return real(*args, **kwargs)
            self.count += 1
            hit = self.count == self.spec.at or (self.spec.persistent and self.count > self.spec.at)
            if hit:
                self._inject()
            result = real(*args, **kwargs)
            if self.spec.fault == "power":
                self._track_unsynced(real.__name__, args, result)
            return result

        return call

    def _track_unsynced(self, name: str, args: tuple[Any, ...], result: Any) -> None:
        if name == "open" and args[1] & os.O_EXCL:  # Skip lock files: a duplicated descriptor would keep the lock.
            self._unflushed[os.fstat(result).st_ino] = os.dup(result)
        elif name == "fsync":
            flushed = os.fstat(args[0]).st_ino
            self._unflushed.pop(flushed, None)
            self._unflushed_names = [n for n in self._unflushed_names if n[1].parent.stat().st_ino != flushed]
        elif name in ("rename", "replace"):
            self._unflushed_names.append((Path(args[0]), Path(args[1])))

    def _inject(self) -> None:
        if self.spec.fault == "power":
            for fd in self._unflushed.values():
                os.ftruncate(fd, 0)
            for before, after in reversed(self._unflushed_names):
                if after.exists():  # Some of its contents may already have been deleted.
                    _rename(after, before)
        if self.spec.fault in ("kill", "power"):
            os.kill(os.getpid(), signal.SIGKILL)
        if self.spec.fault == "slow":
            time.sleep(SLOW_SECONDS)
            return
        number = int(self.spec.fault)
        raise OSError(number, os.strerror(number))
