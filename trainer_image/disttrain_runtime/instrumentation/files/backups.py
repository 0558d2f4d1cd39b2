"""Keeps a version of a file, and puts it back. The script sees the same names and contents as without that."""

from __future__ import annotations

import os
import shutil
import uuid
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import journal
from disttrain_runtime.instrumentation.files.replacement import can_replace, copy_permissions
from disttrain_runtime.system.cache_copies import free_room_for
from disttrain_runtime.system.durable import copy_with_times

SMALL_BYTES = 64 * 1024
"""Files up to this size are always copied."""
MAX_COPIED_BYTES = 64 * 1024 * 1024
"""The limit for a backup that cannot be a hard link, because a copy delays each save."""


def keep(path: Path, backup: Path, *, is_overwritten: bool, reserve: int, is_permanent: bool = False) -> bool:
    """Keep a file that is about to be replaced or removed, and return whether that was possible.

    Args:
        path: The file.
        backup: Its additional name.
        is_overwritten: Whether it will be truncated, which would also empty a hard link.
        reserve: The bytes that must be free, so that the backup does not take the room that the save needs.
        is_permanent: Whether it is kept for good, which is worth a copy of any size.
    """
    try:
        status = path.lstat()
        backup.parent.mkdir(parents=True, exist_ok=True)
        if status.st_size > SMALL_BYTES:
            space = shutil.disk_usage(backup.parent)
            if space.total and space.free < reserve and free_room_for(backup):
                space = shutil.disk_usage(backup.parent)
            if space.total and space.free < reserve:
                return False
            can_copy = status.st_size <= MAX_COPIED_BYTES
            is_followed = can_copy and not journal.is_state(str(path))  # As by `tail -f`, which needs the same file.
            with suppress(OSError):
                if not is_overwritten or (not is_followed and not is_permanent and can_replace(path, status)):
                    _link(path, backup, status if is_overwritten else None)
                    return True
            if not (can_copy or is_permanent):
                return False
        copy_file(path, backup)
    except OSError:
        return False
    return True


def keep_replaced(path: Path, *, is_overwritten: bool) -> bool:
    """Keep a file for good before a recovery lets it be replaced, and return whether its contents are safe."""
    kept = locate_replaced(str(path))
    is_empty = journal.read_version(path).startswith("0-")
    return is_empty or keep(path, kept, is_overwritten=is_overwritten, reserve=0, is_permanent=True)


def locate_replaced(path: str) -> Path:
    """Return the place in which `keep_replaced` keeps a file during this incarnation."""
    return locate(get_archive("replaced", journal.get_group()), path)


def put_back(backup: Path, path: Path) -> None:
    """Replace a file with its backup."""
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        backup.replace(path)
    except OSError:  # It is on another file system.
        copy_file(backup, path)


def get_archive(label: str, group: str) -> Path:
    """Return the directory for the files that were taken from an incarnation, or kept from it."""
    return records.get_records_directory() / f"{label}-{group[:8]}-{group.rpartition('-')[2]}"


def locate(archive: Path, path: str) -> Path:
    """Return the place of a file in an archive."""
    return archive / path.removeprefix(journal.get_root()).lstrip(os.sep)


def _link(path: Path, backup: Path, replaced: os.stat_result | None) -> None:
    """Make a hard link. If the file's status is given, put an empty file in its place for the script to overwrite."""
    os.link(path, backup)
    if replaced is None:
        return
    empty = path.with_name(f".disttrain-{uuid.uuid4().hex}.tmp")
    try:
        with empty.open("xb") as file:
            copy_permissions(file.fileno(), replaced)
        empty.replace(path)
    except OSError:
        backup.unlink()
        empty.unlink(missing_ok=True)
        raise


def copy_file(source: Path, target: Path) -> None:
    """Copy a file with its times if possible, so that the target is never incomplete."""
    temporary = target.with_name(f".disttrain-{uuid.uuid4().hex}.tmp")
    try:
        copy_with_times(source, temporary)
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)
