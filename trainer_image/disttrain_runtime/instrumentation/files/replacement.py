"""Lets `atomic_save` and `backups` replace a file where the script would overwrite it."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.system.cache_copies import free_room_for


def can_replace(target: Path, status: os.stat_result) -> bool:
    """Return whether replacing an existing file has the same effect as overwriting it."""
    if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or not os.access(target, os.W_OK):
        return False
    space = os.statvfs(target)
    has_room = space.f_blocks == 0 or space.f_bavail * space.f_frsize > 1.1 * status.st_size
    if not has_room and free_room_for(target):
        return can_replace(target, status)
    is_mounted = status.st_dev != target.parent.stat().st_dev and os.path.ismount(target)
    return has_room and not is_mounted and not _is_open(status)


def copy_permissions(fd: int, previous: os.stat_result) -> None:
    """Give a new file the owner and the mode of the one that it replaces."""
    with suppress(OSError):  # Only root may give a file away, and some file systems have no permissions.
        os.fchown(fd, previous.st_uid if os.geteuid() == 0 else -1, previous.st_gid)
    with suppress(OSError):
        os.fchmod(fd, stat.S_IMODE(previous.st_mode))


def _is_open(status: os.stat_result) -> bool:
    """Return whether this process has the file open, as with `NamedTemporaryFile`, and would keep the old one."""
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if os.path.samestat(os.fstat(int(entry.name)), status):
                return True
    return False
