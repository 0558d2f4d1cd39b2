"""A file lock that works across the pods of a job, and that does not outlive a dead node.

The kernel releases a lock when its process dies, and an NFSv4 server does when the lease of a silent node expires.
NFSv3 has no leases, so the lock of a dead node stays for ever. The holder therefore touches the file now and then, and
a waiting process that sees no sign of life for as long as such a lease puts a new file in its place.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

logger = logging.getLogger(__name__)

LEASE_SECONDS = 90.0
"""The default lease of an NFSv4 server."""
RENEW_SECONDS = 5.0
_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.002, 0.25


@contextmanager
def file_lock(path: Path, mode: int = 0o644, *, wait: bool = True) -> Iterator[None]:
    """Hold an exclusive lock across processes.

    Raises:
        BlockingIOError: `wait` is false and the lock is taken.
    """
    if wait:
        fd = _wait_for_lock(path, mode)
    elif (taken := _try_lock(path, mode)) is not None:
        fd = taken
    else:
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), str(path))
    is_released = threading.Event()
    try:
        with suppress(RuntimeError):  # No thread can start while the interpreter exits.
            threading.Thread(target=_renew, args=(path, is_released), name="lock-lease", daemon=True).start()
        yield
    finally:
        is_released.set()
        _unlock(fd)


def _try_lock(path: Path, mode: int) -> int | None:
    """Return a descriptor that holds the lock, or None if it is taken."""
    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        path.lstat()  # On a frozen file system, `open` may block if it has O_CREAT or must look the name up.
        fd = os.open(path, flags)
    except FileNotFoundError:
        fd = os.open(path, flags | os.O_CREAT, mode)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException as error:
        os.close(fd)
        if isinstance(error, BlockingIOError | PermissionError):  # SMB reports a contended lock as the latter.
            return None
        raise
    return fd


def _unlock(fd: int) -> None:
    try:
        # Closing is not enough, because a data loader process forked in the meantime shares the lock.
        fcntl.flock(fd, fcntl.LOCK_UN)
    finally:
        os.close(fd)


def _wait_for_lock(path: Path, mode: int) -> int:
    seen = None
    pause = _MIN_POLL_SECONDS
    silence = 0.0  # Only the pauses count, because a volume that hangs holds up the lock's holder too.
    while (fd := _try_lock(path, mode)) is None:
        if seen != (seen := _read_version(path)):
            silence = 0.0
        if silence < 2 * RENEW_SECONDS <= silence + pause:
            logger.warning("waiting for the lock %s, whose holder does not respond", path)
        if silence >= LEASE_SECONDS:
            _remove_abandoned(path, mode, seen)
        time.sleep(pause)
        silence += pause
        pause = min(1.5 * pause, _MAX_POLL_SECONDS)
    if seen is not None:  # Others may be waiting behind a long line of short holders.
        with suppress(OSError):
            os.utime(path)
    return fd


def _read_version(path: Path) -> tuple[int, int] | None:
    try:
        status = path.lstat()
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns


def _remove_abandoned(path: Path, mode: int, version: tuple[int, int] | None) -> None:
    """Remove the file under a second lock, so that another waiting process does not remove its successor."""
    if version is None or (fd := _try_lock(guard := path.with_name(f".{path.name}-{version[0]}"), mode)) is None:
        return
    try:
        if _read_version(path) == version:
            logger.warning("replacing the lock %s, whose holder has been silent for %.0f s", path, LEASE_SECONDS)
            path.unlink()
        guard.unlink(missing_ok=True)
    finally:
        _unlock(fd)


def _renew(path: Path, is_released: threading.Event) -> None:
    while not is_released.wait(RENEW_SECONDS):
        with suppress(OSError):
            os.utime(path)
