"""Copies the listed files of an input into a new folder, over many connections. The caller holds the copy's lock.

A file is read in parts. A part is added to a journal once it is on the disk, so any pod can continue the download. The
folder gets its final name only when it is complete.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from disttrain_contract.sizes import format_size
from disttrain_runtime.optional.artifacts.files import (
    Listing,
    ProgressCounter,
    RemoteFile,
    TransferError,
    run_in_threads,
)
from disttrain_runtime.optional.artifacts.sources import Source
from disttrain_runtime.system.durable import sync_directory

PART_BYTES = 32 * 1024 * 1024
CONNECTIONS = 24
"""One connection to an object store gives 40 to 90 MB/s, and a small file mostly waits for its first byte."""


class _Part(NamedTuple):
    key: str
    """Its line in the journal."""
    file: RemoteFile
    start: int
    end: int


def download(source: Source, listing: Listing, target: Path, report: Callable[[str], None]) -> None:
    """Create the folder `target`. Raises TransferError, StoreError, or OSError if the volume fails."""
    partial = target.with_name(f"{target.name}.partial")
    try:
        _fill(source, listing, partial, report)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        shutil.rmtree(partial, ignore_errors=True)  # Other jobs need the room for their checkpoints.
        raise TransferError(
            f"it needs {format_size(sum(file.size for file in listing.files))}, but the volume is full or has only "
            f"{format_size(shutil.disk_usage(target.parent).free)} free. Use a larger volume, leave files out with "
            "include or exclude, or delete the unused copies in its folder .disttrain-inputs"
        ) from None
    (partial / "files").rename(target)
    sync_directory(target.parent)
    shutil.rmtree(partial, ignore_errors=True)


def _fill(source: Source, listing: Listing, partial: Path, report: Callable[[str], None]) -> None:
    root, journal_path = partial / "files", partial / "journal"
    root.mkdir(parents=True, exist_ok=True)
    journal_path.touch()
    done = set(journal_path.read_text(errors="replace").splitlines())
    total = sum(file.size for file in listing.files)
    _check_room(total, shutil.disk_usage(root).total)
    parts = [part for part in _split_files(listing) if part.key not in done or not (root / part.file.path).exists()]
    missing = sum(part.end - part.start for part in parts)
    _check_room(missing, shutil.disk_usage(root).free)
    for folder in {file.path.rpartition("/")[0] for file in listing.files}:
        (root / folder).mkdir(parents=True, exist_ok=True)
    progress = ProgressCounter(report, total, total - missing)

    def copy_part(part: _Part) -> None:
        with open(os.open(root / part.file.path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:  # noqa: PTH123
            file.seek(part.start)
            for chunk in source.read(listing.commit, part.file, part.start, part.end) if part.end else ():
                progress.add(file.write(chunk))
            if file.tell() != part.end:
                raise TransferError(f"the server has sent {part.file.path} with another size than it had listed")
            file.flush()
            os.fsync(file.fileno())
        journal.write(f"{part.key}\n".encode())

    def check_file(file: RemoteFile) -> None:
        if not source.is_intact(file, root / file.path):
            journal_path.unlink(missing_ok=True)
            raise TransferError(f"{file.path} does not match its checksum. Check any proxy or mirror, and try again")

    with journal_path.open("ab", buffering=0) as journal:
        journal.write(b"\n")  # The last line may be incomplete.
        run_in_threads(copy_part, parts, CONNECTIONS)
    run_in_threads(check_file, listing.files, os.cpu_count() or 1)
    run_in_threads(sync_directory, (Path(folder) for folder, _, _ in os.walk(root)), CONNECTIONS)


def _check_room(needed: int, available: int) -> None:
    if needed > available:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _split_files(listing: Listing) -> Iterator[_Part]:
    for number, file in enumerate(listing.files):
        for start in range(0, max(file.size, 1), PART_BYTES):
            end = min(start + PART_BYTES, file.size)
            yield _Part(f"[{number} {start} {end}]", file, start, end)
