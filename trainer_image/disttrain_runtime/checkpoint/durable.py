"""File operations that survive a power failure, used for checkpoints, the fence and other job records.

All of them raise OSError and none is retried. After a failed fsync the kernel may drop the dirty pages and report
success on the next call, so the caller must treat the data as lost.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

CHUNK = 4 * 1024 * 1024
"""Bytes per write and hash call. Both release the GIL, so a training thread can run in the meantime."""


def write_file(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o644) -> tuple[int, str]:
    """Create a new file from consecutive buffers and fsync it.

    Returns:
        The size and the SHA-256 hex digest of the data that was passed to the kernel.
    """
    digest, size = hashlib.sha256(), 0
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        for part in parts:
            view = memoryview(part)
            for start in range(0, len(view), CHUNK):
                chunk = view[start : start + CHUNK]
                digest.update(chunk)
                _write_all(fd, chunk)
            size += len(view)
        os.fsync(fd)
    except BaseException:
        os.close(fd)
        raise
    os.close(fd)  # Network file systems may report a full disk only on close.
    return size, digest.hexdigest()


def sync_directory(path: Path) -> None:
    """Fsync a directory so that created and renamed entries are durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def replace_file(path: Path, *parts: bytes | memoryview, mode: int = 0o644) -> None:
    """Replace a file atomically. After a crash it has either the old or the new contents."""
    replace_file_from(path, parts, mode)


def replace_file_from(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o644) -> None:
    """Do the same as `replace_file` with contents that are produced while the file is written."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.unlink(missing_ok=True)
    write_file(temporary, parts, mode)
    temporary.replace(path)
    sync_directory(path.parent)


def _write_all(fd: int, chunk: memoryview) -> None:
    while chunk:
        chunk = chunk[os.write(fd, chunk) :]
