"""Keeps the results of training that a later set-up removes or empties, and puts them back if training continues.

After a restart, this script would delete the samples and the log of the steps that it does not repeat:

    shutil.rmtree("samples", ignore_errors=True)
    os.makedirs("samples")
    log = open("losses.csv", "w")
    for step, batch in enumerate(loader):
        ...  # Trains, and writes to both.

A file is kept before the script changes it, and leaves the archive only when it is back in place. The first version in
the archive wins, so any start may be killed. All ranks share the archive, because each may clear the same folder.
"""

from __future__ import annotations

import fcntl
import filecmp
import gc
import hashlib
import io
import os
import re
import shutil
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.files.recorder import MAX_FILES, RECORDER
from disttrain_runtime.instrumentation.set_up.record import SetUpRecord
from disttrain_runtime.rank import audit
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.procfs import list_open_files


class ClearedFiles:
    """Watches the set-up's changes to files, from its creation until `close`.

    Attributes:
        began: When the set-up could first change a file.
        written: The files that it has written.
        exclusive: The paths that had to be new.
        lost: The results that could not be kept or put back.
    """

    def __init__(self, earlier: SetUpRecord, *, may_reuse: bool) -> None:
        self._earlier = earlier
        self._reusable = set(earlier.created if may_reuse else ())
        self._pid = os.getpid()
        self.began = time.time()  # noqa: TID251 - it is compared with the times of files
        self.written: set[str] = set()
        self.exclusive: set[str] = set()
        self.lost: list[str] = []
        RECORDER.on_change = self._note_change
        RECORDER.listen()
        audit.add_handler(["open", "os.system", "subprocess.Popen"], self._handle_event)

    def close(self) -> None:
        """Stop watching."""
        RECORDER.on_change = None
        self._pid = 0

    @guarded(Feature.OUTPUT_FOLDERS)
    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._pid or self._pid != os.getpid():
            return
        if event != "open":
            if re.search(r"\brm\b", repr(arguments[:2])):  # Another process raises no events.
                inside = (str(file) for folder in self._earlier.created for file in list_files(Path(folder)))
                for path in {*RECORDER.earlier_steps, *self._earlier.written, *map(os.path.realpath, inside)}:
                    self._note_change(path, "remove", path in self._earlier.written)
        elif arguments[2] & os.O_EXCL and (path := journal.resolve_path(arguments[0]) or "") in self.written:
            if path in self._reusable and path not in self.exclusive and self.keep(path, is_overwritten=False):
                Path(path).unlink(missing_ok=True)
            self.exclusive.add(path)

    @guarded(Feature.OUTPUT_FOLDERS)
    def _note_change(self, path: str, action: str, is_overwritten: bool) -> None:
        if action == "mkdir" or path in self.written or "__pycache__" in path or self._pid != os.getpid():
            return
        if self.is_result(path):
            self.keep(path, is_overwritten=is_overwritten)
        elif action != "remove" and self._earlier.periods:
            with suppress(OSError):
                _get_marks().mkdir(parents=True, exist_ok=True)
                _locate_mark(path).touch()
        if action != "remove" and len(self.written) < MAX_FILES:
            self.written.add(path)

    def is_result(self, path: str) -> bool:
        """Return whether a file was last changed during training. An empty one may be a flag that asks for a stop."""
        # Another rank, or a start that was killed, may have written half of the file. It has left its mark before.
        return self._has_changed(path) and (path in RECORDER.earlier_steps or not os.path.lexists(_locate_mark(path)))

    def remove_marks(self) -> None:
        """Let the files that a set-up has written become results again, because training begins."""
        shutil.rmtree(_get_marks(), ignore_errors=True)

    def _has_changed(self, path: str) -> bool:
        periods = self._earlier.periods
        if not periods or journal.read_version(path) in ("", self._earlier.written.get(path)):
            return False
        if path in RECORDER.earlier_steps or path in self._earlier.written:
            return True
        with suppress(OSError):
            status = Path(path).lstat()
            is_from_set_up = any(began <= status.st_mtime <= ended for began, ended in periods)
            return bool(status.st_size) and periods[0][1] < status.st_mtime < self.began and not is_from_set_up
        return False

    def keep(self, path: str, *, is_overwritten: bool) -> bool:
        """Add a file to the archive unless that has a version of it, and return whether it is safe to replace."""
        kept = _locate(path)
        with suppress(OSError), lock_archive():
            if os.path.lexists(kept) or not os.path.lexists(path):
                return True
            if backups.keep(Path(path), kept, is_overwritten=is_overwritten, reserve=0, is_permanent=True):
                return True
        self.lost.append(path)
        return False

    def list_kept(self) -> list[str]:
        """Return the paths of the files in the archive."""
        return [os.sep + str(file.relative_to(_get_archive())) for file in list_files(_get_archive())]

    def list_open(self) -> set[str]:
        """Return the files that this process has open."""
        return set(list_open_files().values())

    def put_back(self, paths: Collection[str]) -> None:
        """Put these files back, as far as they are in the archive."""
        for path in [path for path in paths if os.path.lexists(_locate(path))]:
            try:
                with lock_archive():
                    if os.path.lexists(_locate(path)):
                        _put_back(_locate(path), Path(path))
            except OSError:
                self.lost.append(path)

    def set_aside(self) -> Path | None:
        """Move the files that remain in the archive to where no later start takes it from, and return that place."""
        if self.list_kept():
            with suppress(OSError):
                return _get_archive().rename(backups.get_archive("cleared", journal.get_group()))
        return None


def list_files(folder: Path) -> Iterator[Path]:
    """Yield the files and the symbolic links below a folder."""
    for parent, folders, files in os.walk(folder):
        yield from (Path(parent, name) for name in files if not name.startswith(".disttrain-"))
        yield from (Path(parent, name) for name in folders if Path(parent, name).is_symlink())


@contextmanager
def lock_archive(name: str = "cleared") -> Iterator[None]:
    """Keep the other ranks out of the blocks with the same name."""
    records.get_records_directory().mkdir(parents=True, exist_ok=True)
    with (records.get_records_directory() / f"{name}.lock").open("a") as lock:
        with suppress(OSError):  # Some file systems have no locks.
            fcntl.lockf(lock, fcntl.LOCK_EX)
        yield


def _get_archive() -> Path:
    return records.get_records_directory() / "cleared"


def _locate(path: str) -> Path:
    return _get_archive() / path.lstrip(os.sep)


def _get_marks() -> Path:
    return records.get_records_directory() / "rewritten"


def _locate_mark(path: str) -> Path:
    return _get_marks() / hashlib.sha256(os.fsencode(path)).hexdigest()


def _list_descriptors(path: Path) -> list[int]:
    """Return the descriptors with which this process writes to a file."""
    found = []
    for fd, target in list_open_files().items():
        with suppress(OSError):
            if target == str(path) and fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR):
                found.append(fd)
    return found


def _put_back(kept: Path, path: Path) -> None:
    if descriptors := _list_descriptors(path):
        if not path.samefile(kept):
            _prepend(kept, path, descriptors)
    else:
        if path.is_file() and path.stat().st_size and not (kept.is_file() and filecmp.cmp(kept, path)):
            newer = backups.locate(backups.get_archive("replaced", journal.get_group()), str(path))
            backups.keep(path, newer, is_overwritten=False, reserve=0, is_permanent=True)
        backups.put_back(kept, path)
    kept.unlink(missing_ok=True)


def _prepend(kept: Path, path: Path, descriptors: Collection[int]) -> None:
    """Put the earlier contents into a log that the script holds open, without repeating its header."""
    for stream in gc.get_objects():
        if type(stream) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError):
                if stream.fileno() in descriptors:
                    stream.flush()
    new = path.read_bytes()
    with kept.open("rb") as source, path.open("r+b") as target:
        start = source.read(len(new) + 1)
        if new.startswith(start):  # The file was kept as a precaution, and the script has only appended to it.
            return
        is_header = start.startswith(new)
        source.seek(0)
        shutil.copyfileobj(source, target)
        target.write(b"" if is_header else new)
    for fd in descriptors:
        os.lseek(fd, 0, os.SEEK_END)
