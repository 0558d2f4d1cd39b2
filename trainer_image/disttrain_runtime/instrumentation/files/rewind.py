"""Returns the files that a repeated set-up has emptied to what they held at the restored step.

`cleared` keeps the last version of such a file, which also has the output of the lost steps. The ranks first put that
version back, and then each cuts the file at the place that its own state has recorded.

The last version stays until restored training has made a step. A script may pass through finished training calls first,
and each later call needs more of the file.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.files.lost_rows import EMPTY, Mark, read_mark

_EMPTIED, _REMOVED = "emptied", "removed"


def _get_root() -> Path:
    return records.get_records_directory() / "last-versions"


def _get_archive() -> Path:
    return _get_root() / journal.get_group()


def list_versions() -> dict[str, Path]:
    """Return the last version of each file, by its path."""
    found: dict[str, Path] = {}
    for folder in (_get_archive() / _EMPTIED, _get_archive() / _REMOVED):
        for parent, _, names in os.walk(folder):
            files = (Path(parent, name) for name in names if not name.startswith(".disttrain-"))
            found |= {os.sep + str(file.relative_to(folder)): file for file in files}
    return found


def _locate(path: str) -> Path | None:
    places = (_get_archive() / kind / path.lstrip(os.sep) for kind in (_EMPTIED, _REMOVED))
    return next(filter(Path.exists, places), None)


def add_version(path: str, kept: Path) -> None:
    """Move `kept` here as the last version of a file, unless it has one."""
    if _locate(path) is None:
        archives = _get_root().glob(f"{records.get_job_uid()}-*/*")
        latest = kept
        for earlier in (archive / path.lstrip(os.sep) for archive in archives):  # A start may have cut it, and ended.
            if (end := read_mark(str(latest))) and read_mark(str(earlier), end[0]) == end:
                latest = earlier
        kind = _EMPTIED if os.path.lexists(path) else _REMOVED
        backups.put_back(latest, _get_archive() / kind / path.lstrip(os.sep))
    kept.unlink(missing_ok=True)


def put_back(path: str, version: Path) -> None:
    """Give a file its last version. It is written in place, because the script may have it open."""
    if not os.path.lexists(path):
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        backups.copy_file(version, Path(path))
    elif journal.read_version(path) != journal.read_version(version):
        shutil.copyfile(version, path)
        with suppress(PermissionError):  # The other ranks then copy it too.
            os.utime(path, ns=(version.stat().st_atime_ns, version.stat().st_mtime_ns))


def cut(path: str, version: Path, mark: Mark) -> None:
    """End a log at a mark. One that training has replaced since is left whole, because it will be replaced again."""
    is_longer = os.path.lexists(path) and Path(path).stat().st_size > mark[0]  # Another rank may have cut it.
    if not is_longer or read_mark(path, mark[0]) != mark:
        return
    tail = Path(f"{backups.locate_replaced(path)}.lost-rows")  # Another program may have written some of them.
    tail.parent.mkdir(parents=True, exist_ok=True)
    with version.open("rb") as source, tail.open("wb") as target:
        source.seek(mark[0])
        shutil.copyfileobj(source, target)
    if mark == EMPTY and version.is_relative_to(_get_archive() / _REMOVED):
        Path(path).unlink()  # A script writes its header if the file is missing.
    else:
        os.truncate(path, mark[0])


def replace_contents(path: str, contents: bytes) -> None:
    """Give a file earlier contents in place of its last version."""
    if _locate(path) is None:
        (version := _get_archive() / _EMPTIED / path.lstrip(os.sep)).parent.mkdir(parents=True, exist_ok=True)
        backups.copy_file(Path(path), version)
    with Path(path).open("r+b") as file:  # It may be mapped into memory, so it must not become shorter meanwhile.
        file.write(contents)
        file.truncate()


def discard_versions() -> None:
    """Delete the last versions, because training has gone on from the restored step."""
    if _get_root().exists():  # Even removing a missing folder waits for a volume that takes no writes.
        shutil.rmtree(_get_root(), ignore_errors=True)
