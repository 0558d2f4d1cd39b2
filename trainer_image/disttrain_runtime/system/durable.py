"""File operations that survive a power failure, used for checkpoints, the fence and other job records.

All of them raise OSError and none is retried. After a failed fsync the kernel may drop the dirty pages and report
success on the next call, so the caller must treat the data as lost.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import mmap
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

CHUNK = 4 * 1024 * 1024
"""Bytes per write and hash call. Both release the GIL, so a training thread can run in the meantime."""
LARGE_BYTES = 16 * 1024 * 1024
"""A memory mapping of this size is hashed in a second thread while it is written, and may bypass the page cache."""
PAGE_BYTES = 4096
"""The alignment that direct I/O needs for file offsets and sizes."""
_DIRECT_CHUNK = 64 * 1024 * 1024
"""A direct write waits for the disk, so it must be large enough to keep the disk's queue full."""
Signature = tuple[int, int, int, int]
"""The inode, size, modification time and mode of a file."""


def read_signature(status: os.stat_result) -> Signature:
    """Return the values that show that a file has changed."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode


def write_file(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o644) -> tuple[int, str]:
    """Create a new file from consecutive buffers and fsync it.

    Returns:
        The size and the SHA-256 hex digest of the data that was passed to the kernel.
    """
    digest = hashlib.sha256()
    size = 0
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        for part in parts:
            view = memoryview(part)
            if len(view) >= LARGE_BYTES and isinstance(view.obj, mmap.mmap):
                with run_concurrently(partial(digest.update, view)):
                    _write_all(fd, view[_write_direct(fd, view) if size % PAGE_BYTES == 0 else 0 :])
            else:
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


def copy_with_times(source: Path, target: Path, *, follow_symlinks: bool = False) -> None:
    """Copy a file, and also its mode and times if that is permitted. On SMB, only the owner of the mount may."""
    shutil.copyfile(source, target, follow_symlinks=follow_symlinks)
    with suppress(PermissionError):
        shutil.copystat(source, target, follow_symlinks=follow_symlinks)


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


@contextmanager
def run_concurrently(work: Callable[[], None]) -> Iterator[None]:
    """Run `work` in a thread during the block, or after it if no thread can be started."""
    with ThreadPoolExecutor(1, "checkpoint-digest") as pool:
        finish = work
        with suppress(RuntimeError):
            finish = pool.submit(work).result
        yield
        finish()


def _write_direct(fd: int, view: memoryview) -> int:
    """Write whole pages of a mapping past the page cache, and return how many bytes that was, which may be none.

    Filling the cache would cost another copy of data that is rarely read again. Network file
    systems, which have no block device, keep it because it hides their latency.
    """
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    written = 0
    end = len(view) - len(view) % PAGE_BYTES
    if not os.major(os.fstat(fd).st_dev):
        return 0
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
        while written < end:
            written += os.write(fd, view[written : min(end, written + _DIRECT_CHUNK)])
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EFAULT, errno.EOPNOTSUPP):  # These mean that it is not supported.
            raise
    fcntl.fcntl(fd, fcntl.F_SETFL, flags)
    return written


def _write_all(fd: int, chunk: memoryview) -> None:
    while chunk:
        chunk = chunk[os.write(fd, chunk[:CHUNK]) :]


def ensure_directory(path: Path) -> None:
    """Create a directory with its parents unless it exists. On a frozen file system, `mkdir` blocks even if it does."""
    if not path.is_dir():
        path.mkdir(parents=True, exist_ok=True)


def create_parents(path: Path, root: Path) -> None:
    """Create the directories between `root` and a file, but never `root`, which is missing if its volume is gone."""
    for parent in reversed(path.relative_to(root).parents[:-1]):
        (root / parent).mkdir(exist_ok=True)
