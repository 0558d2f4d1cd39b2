"""Decides whether the files of the script's checkpoint can stay when training resumes at the step of that save.

The state of that step is kept after the trainer has written the files, and it includes each rank's `SavedFiles`. An
incomplete file, or a file of another attempt, has another size or modification time than the record.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.system.procfs import read_boot_id

_RNG_PREFIX = "rng_state"


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedFiles:
    """The files of a `checkpoint-N` directory that one rank checks, after all ranks have written theirs.

    Attributes:
        versions: The size in bytes and the modification time in nanoseconds of each file, by its relative path.
        boot_id: The boot of the kernel that has received this rank's writes.
        seconds: The duration of the save.
    """

    directory: Path
    versions: dict[str, tuple[int, int]]
    boot_id: str
    seconds: float


def record_files(directory: Path, paths: Iterable[Path], seconds: float) -> SavedFiles | None:
    """Return the record of the files among `paths`, which are below `directory`, or None if they cannot be read."""
    try:
        versions = {str(path.relative_to(directory)): _read_version(path) for path in paths if path.is_file()}
    except OSError:
        return None
    return SavedFiles(directory=directory, versions=versions, boot_id=read_boot_id(), seconds=seconds)


def are_files_intact(
    group: Group, saved: SavedFiles | None, directory: Path, verified: Path | None, *, needs_commit: bool
) -> bool:
    """Return whether all ranks find their files as they were recorded. Added files do not count. Collective.

    Args:
        group: The ranks.
        saved: This rank's record. Without one, the result is False.
        directory: Where the script would write the checkpoint now.
        verified: On rank zero, the verified checkpoint of the same step, which need not exist.
        needs_commit: Whether the files become complete only after the record, on their way to that checkpoint.
    """
    is_changed = saved is None or not _is_unchanged(saved, directory) or (group.is_rank_zero and not saved.versions)
    # The trainer does not call fsync, so a node that has failed may have stored a file's size without its data.
    is_same_boot = saved is not None and bool(saved.boot_id) and saved.boot_id == read_boot_id()
    is_committed = saved is not None and verified is not None and _is_linked(saved, verified)
    has_changes, has_doubts, has_commit = group.all_reduce_max(
        [is_changed, needs_commit or not is_same_boot, is_committed]
    )
    return not has_changes and bool(has_commit or not has_doubts)


def _is_unchanged(saved: SavedFiles, directory: Path) -> bool:
    try:
        versions = {name: _read_version(directory / name) for name in saved.versions}
    except OSError:
        return False
    return (directory, versions) == (saved.directory, saved.versions)


def _is_linked(saved: SavedFiles, verified: Path) -> bool:
    """Return whether a verified checkpoint shares the files. It has its own copies of the generators' states."""
    names = [name for name in saved.versions if not name.startswith(_RNG_PREFIX)]
    try:
        return bool(names) and all((verified / name).samefile(saved.directory / name) for name in names)
    except OSError:
        return False


def _read_version(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
