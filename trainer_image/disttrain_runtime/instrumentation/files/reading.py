"""Reads a script's file without releasing the script's locks.

A process loses all its `lockf` locks on a file when it closes any descriptor of that file. SQLite uses such locks too.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path

_FLOCK = struct.Struct("hhqqi4x")
_held: dict[FileIO, os.stat_result] = {}
"""The locked files that have been read. They stay open until the lock is gone. A thread takes one out to use it."""


@contextmanager
def open_beside_locks(path: str) -> Iterator[FileIO]:
    """Yield a file that is open for reading at its start. Raises OSError."""
    status = Path(path).stat()
    same = (file for file, other in list(_held.items()) if os.path.samestat(status, other))
    file = next((each for each in same if _held.pop(each, None) is not None), None) or FileIO(path)
    try:
        file.seek(0)
        yield file
    finally:
        _held[file] = status
        for each in list(_held):
            if (other := _held.pop(each, None)) is not None:
                if _is_locked(each):
                    _held[each] = other
                else:
                    each.close()


def _is_locked(file: FileIO) -> bool:
    """Unlike `F_GETLK`, this query also finds the locks of the process itself."""
    with suppress(OSError):  # Some file systems have no locks.
        found = fcntl.fcntl(file, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        return bool(_FLOCK.unpack(found)[0] != fcntl.F_UNLCK)
    return False
