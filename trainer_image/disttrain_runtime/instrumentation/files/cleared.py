"""Keeps the output of training that a repeated set-up removes or empties.

After a restart, this script would delete the samples and the log of the steps that it does not repeat:

    shutil.rmtree("samples", ignore_errors=True)
    os.makedirs("samples")
    log = open("losses.csv", "w")
    for step, batch in enumerate(loader):
        ...  # Trains, and writes to both.

A file is kept before the script changes it, and leaves the archive only when it is back in place. The first version in
the archive wins, so any start may be killed. All ranks share the archive, because each may clear the same folder.
If training continues, `restorer` puts the files back.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import re
import shutil
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from disttrain_contract import env, paths
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.files.connections import Connections
from disttrain_runtime.instrumentation.files.databases import Database, SavedDatabases
from disttrain_runtime.instrumentation.files.history import Change, FileHistory, Position
from disttrain_runtime.instrumentation.files.logs import OpenLogs
from disttrain_runtime.instrumentation.files.recorder import MAX_FILES
from disttrain_runtime.instrumentation.files.refusals import handles_taken_name
from disttrain_runtime.instrumentation.set_up.record import ProgramStart, SetUpRecord
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.system.procfs import list_open_files
from disttrain_runtime.system.volume_state import is_volume_hanging, run_or_defer

logger = logging.getLogger(__name__)

_MAX_TRIGGER_BYTES = 1024
_MAX_PERIODS = 64
_MAX_DATABASES = 8
_CLOCK_TICK_SECONDS = 0.05
"""The times of files are coarse."""
_NO_OUTPUT = re.compile(r"^/(dev|proc|sys)/|/tmp\w{8}[^/]*$|/(mlflow\.db|\.coverage)[^/]*$|\.disttrain-")

_RUNTIME_FILE = re.compile(rf"{paths.CHECKPOINTS}/|{paths.FENCE}|{paths.PRIVACY}|\.")

_COMMANDS = Patch("{os:system, subprocess:Popen.__init__}", feature=Feature.OUTPUT_FOLDERS, scope=Scope.PARENT)


class ClearedFiles:
    """Watches the changes to files before each training call of a process.

    Attributes:
        began: When the latest set-up could first change a file.
        is_watching: Whether a set-up is running.
        is_repeated: Whether an earlier start may also have trained after it.
        earlier: The record of the set-ups of earlier starts.
        exclusive: The paths that had to be new.
        lost: The results that could not be kept or put back.
        obstacle: A clause that says why the set-up cannot be repeated, or an empty string.
    """

    def __init__(self, history: FileHistory, logs: OpenLogs) -> None:
        self._history = history
        self._logs = logs
        self._start: ProgramStart | None = None
        self.earlier = SetUpRecord(seed="")
        self._patches = ExitStack()
        self.began = 0.0
        self.is_watching = self.is_repeated = self.may_have_archive = self.is_first_call = False
        self.exclusive: set[str] = set()
        self.lost: list[str] = []
        self.obstacle = ""
        self._written: dict[str, str | None] = {}
        """The version in which the set-up has left each file that it has written, once that is known."""
        self.reset: set[str] = set()
        """The files that it has started anew, without regard to their contents."""
        self._read: set[str] = set()
        self._read_names: deque[str] = deque(maxlen=MAX_FILES)
        self.native: set[str] = set()
        """The files in which a library may change anything, such as a database."""
        self.databases: dict[str, Database] = {}
        """The last databases to which a set-up has connected."""

    # The set-up

    @guarded(Feature.OUTPUT_FOLDERS)
    def begin_set_up(self, start: ProgramStart | None, num_calls: int) -> None:
        """Watch the code that follows this many training calls. A task has no `start`."""
        self._start, self.earlier = start, start.record if start is not None else self.earlier
        self.obstacle = self.earlier.obstacle
        self._written, self._read, self.native = {}, set(), set()
        self.began = time.time()  # noqa: TID251 - it is compared with the times of files
        self.is_watching, self.is_first_call = True, not num_calls
        if start is None:
            self.is_repeated = self.is_first_call
        elif num_calls < start.record.num_calls:
            self.is_repeated = self.may_have_archive = True
            self._patches.enter_context(_COMMANDS.install(self._run_command, owner=os, name="system"))
            self._patches.enter_context(_COMMANDS.install(self._run_command, owner=subprocess.Popen, name="__init__"))

    def stop_watching(self) -> None:
        """Ignore the script's further changes."""
        self.is_watching = self.is_repeated = False
        self._patches.close()

    def note_read(self, path: str) -> None:
        """Note that the set-up reads a file. If it then writes the file, that is an update, as of a shared list."""
        if self.is_repeated and len(self._read) < MAX_FILES and self.is_result(path):
            self._read.add(path)

    @property
    def has_read_result(self) -> bool:
        """Whether the latest set-up has read a file that was last changed during training."""
        return bool(self._read)

    @guarded(Feature.OUTPUT_FOLDERS)
    def note_native_file(self, path: str, *, is_database: bool) -> None:
        """Note that a library opens a file for changes that cannot be seen."""
        if not self.is_watching or path in self.native or len(self.native) >= MAX_FILES:
            return
        self.native.add(path)
        if is_database and _may_be_output(path):
            database = self.databases.pop(path, None) or Database(path, lambda: self.is_watching)
            self.databases = dict([*self.databases.items(), (path, database)][-_MAX_DATABASES:])
            if self.is_repeated and not is_volume_hanging():
                with suppress(OSError), lock_archive():
                    is_from_training = self.is_result(path) or self.is_from_training(f"{path}-wal")
                    database.keep_earlier_tables(is_from_training=is_from_training)

    @guarded(Feature.OUTPUT_FOLDERS)
    def get_connections(self, path: str) -> Connections | None:
        """Return what follows the script's connections to a database, if a set-up has opened it."""
        return self.databases[path].connections if path in self.databases else None

    @guarded(Feature.OUTPUT_FOLDERS)
    def capture_databases(self) -> SavedDatabases:
        """Return the record of the databases for a state. One that the job only reads is left out."""
        if not self.databases or is_volume_hanging():
            return {}
        return {path: saved for path, each in self.databases.items() if (saved := each.capture()) is not None}

    def note_read_name(self, file: object) -> None:
        """Note the name of a file that any code of the set-up reads. This is cheap enough for a scan of a dataset."""
        if self.is_watching and isinstance(file, str | os.PathLike):
            self._read_names.append(os.fsdecode(file).rpartition(os.sep)[2])

    def note_consumed_path(self, path: str, *, is_renamed: bool) -> None:
        """Note whether the first set-up takes away an older path that it uses, such as an item of a work queue."""
        if not self.is_watching or self.earlier.num_calls or not (is_renamed or Path(path).name in self._read_names):
            return
        with suppress(OSError):
            if Path(path).lstat().st_ctime < self.began and path not in self._written and _may_be_output(path):
                self.obstacle = f"its set-up has removed or renamed {path}, which it would not find again"

    @guarded(Feature.OUTPUT_FOLDERS)
    def prepare_write(self, path: str, *, is_in_place: bool) -> None:
        """Keep the output of training in a file whose contents are about to be replaced."""
        if self.is_repeated and path not in self.reset:
            is_log = os.path.lexists(path) and self._history.find_writes(path) is Change.APPENDED
            if is_log or path not in self._read:
                self.reset.add(path)
                if is_log or self.is_result(path):
                    self.keep(path, is_overwritten=is_in_place)
                elif path in self.earlier.written:
                    run_or_defer(lambda: records.replace_record(_locate_mark(path), ""))
        self.prepare_update(path)

    def prepare_update(self, path: str) -> None:
        """Note that the set-up writes to a file."""
        if self.is_watching and len(self._written) < MAX_FILES:
            self._written[path] = None
            if self.is_repeated and not os.path.lexists(path):
                self.reset.add(path)

    @guarded(Feature.OUTPUT_FOLDERS)
    def prepare_removal(self, path: str) -> None:
        """Keep the output of training in a file that is about to be removed or renamed."""
        is_earlier = self.is_repeated and path not in self.reset and os.path.lexists(path)
        if is_earlier and (self._history.find_writes(path) or self.is_result(path)):
            self.keep(path, is_overwritten=False)
        elif is_earlier and self.earlier.num_calls and self._is_modified(path) and _may_be_output(path):
            backups.keep_replaced(Path(path), is_overwritten=False)  # Another program may have just written it.

    @guarded(Feature.OUTPUT_FOLDERS)
    def prepare_creation(self, path: str) -> None:
        """Free a name that must be new, if the first start's set-up has taken it."""
        if not (self.is_watching and self.is_first_call) or path in self.exclusive:
            return
        if (
            self._start is not None
            and self._start.may_reuse_names
            and path in self.earlier.created
            and not handles_taken_name()
        ):
            is_unchanged = journal.read_version(path) == self.earlier.written.get(path)
            if is_unchanged or self.keep(path, is_overwritten=False):
                Path(path).unlink(missing_ok=True)
        if not os.path.lexists(path) and len(self.exclusive) < MAX_FILES:
            self.exclusive.add(path)

    def _run_command(self, original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        words = [each for each in args if isinstance(each, str | bytes | list | tuple)]
        if re.search(r"\brm\b", repr(words)):  # The changes of another process cannot be seen.
            inside = (os.path.realpath(file) for folder in self.earlier.created for file in list_files(Path(folder)))
            for path in {*self._history.list_written(), *self.earlier.written, *inside}:
                self.prepare_removal(path)
        return original(*args, **kwargs)

    def is_own(self, path: str) -> bool:
        """Return whether the script is known to have written a file."""
        is_from_set_up = path in self._written or path in self.earlier.written
        return is_from_set_up or self._history.find_writes(path) is not None

    def is_result(self, path: str) -> bool:
        """Return whether a file was last changed during training."""
        if journal.read_version(path) in ("", self.earlier.written.get(path)):
            return False
        if self._history.find_writes(path):
            return True
        # Another rank, or a start that was killed, may have written half of the file. It has left its mark before.
        has_changed = path in self.earlier.written or self.is_from_training(path)
        return has_changed and not os.path.lexists(_locate_mark(path))

    def is_from_training(self, path: str) -> bool:
        """Return whether a path has contents, and was last changed while an earlier start trained."""
        periods = self.earlier.periods
        with suppress(OSError, IndexError):
            status = Path(path).lstat()
            is_from_set_up = any(began <= status.st_mtime <= ended for began, ended in periods)
            return bool(status.st_size) and periods[0][1] < status.st_mtime < self.began and not is_from_set_up
        return False

    def keep(self, path: str, *, is_overwritten: bool) -> bool:
        """Add a file to the archive unless that has a version of it, and return whether it is safe to replace."""
        kept = locate_kept(path)
        self.may_have_archive = True
        with suppress(OSError), lock_archive():
            if not os.path.lexists(path):
                return True
            if is_overwritten and kept.exists() and kept.samefile(path):  # A hard link would be emptied too.
                kept.unlink()
            if os.path.lexists(kept):
                return True
            if backups.keep(Path(path), kept, is_overwritten=is_overwritten, reserve=0, is_permanent=True):
                return True
        self.lost.append(path)
        return False

    @guarded(Feature.OUTPUT_FOLDERS)
    def inspect_set_up(self) -> None:
        """Find the files that the set-up has changed in a way that can be neither seen nor undone."""
        if is_volume_hanging():
            return
        for database in self.databases.values():
            database.record_initial_tables()
        held = list_written_descriptors() - {*self._logs.list_streams().values()}
        self.native = {path for path in self.native | held if _may_be_output(path) and self._is_modified(path)}
        if self.native and self.is_first_call:
            self.obstacle = f"its set-up has changed {min(self.native)} in a way that may not be repeatable"

    def _is_modified(self, path: str) -> bool:
        with suppress(OSError):
            return Path(path).is_file() and Path(path).stat().st_mtime >= self.began - _CLOCK_TICK_SECONDS
        return False

    @guarded(Feature.OUTPUT_FOLDERS)
    def end_set_up(self, position: Position) -> None:
        """Record the set-up for later starts, because training begins."""
        if self.is_repeated and self._start is not None:
            shutil.rmtree(_locate_mark("").parent, ignore_errors=True)
        self.stop_watching()
        for path in self._written.keys() & list_written_descriptors():  # Training may write to them at any time.
            self._history.add(
                Change.APPENDED if path in self._logs.list_continued() else Change.WRITTEN, path, position
            )
        if self._start is None:
            return
        saved = self._start.record
        self.read_versions()
        written = {os.path.realpath(path): version for path, version in self._written.items() if version}
        saved.written = dict([*(saved.written | written).items()][-MAX_FILES:])
        if not saved.num_calls:
            saved.created = sorted({*saved.created, *filter(os.path.lexists, self.exclusive)})  # Others were locks.
        saved.obstacle = self.obstacle
        saved.num_calls = max(saved.num_calls, position[0])
        saved.periods.append([self.began, time.time()])  # noqa: TID251 - it is compared with the times of files
        del saved.periods[1:-_MAX_PERIODS]
        self._start.save()

    def list_written(self) -> list[str]:
        """Return the files that the latest set-up has written."""
        return list(self._written)

    def read_versions(self) -> None:
        """Note the versions in which the set-up has left the files that it has written."""
        self._written = {p: journal.read_version(p) if v is None else v for p, v in list(self._written.items())}

    # The archive

    def list_kept(self) -> list[str]:
        """Return the paths of the files in the archive."""
        files = list_files(_get_archive()) if self.may_have_archive else ()
        return [os.sep + str(file.relative_to(_get_archive())) for file in files]

    def set_aside(self) -> Path | None:
        """Move the files that remain in the archive to where no later start takes them from, and return that place."""
        kept, self.may_have_archive = self.list_kept(), False
        self.reset.clear()
        if kept:
            with suppress(OSError):
                name = f"cleared-{len(self.earlier.periods)}"
                archive = _get_archive().rename(backups.get_archive(name, journal.get_group()))
                logger.warning("the earlier files that the script's set-up has removed are kept in %s", archive)
                return archive
        return None


def may_be_trigger(path: str) -> bool:
    """Return whether a file is small enough to be a request from outside, such as STOP."""
    with suppress(OSError):
        return Path(path).lstat().st_size <= _MAX_TRIGGER_BYTES
    return False


def list_files(folder: Path) -> Iterator[Path]:
    """Yield the files and the symbolic links below a folder."""
    for parent, folders, files in os.walk(folder):
        yield from (Path(parent, name) for name in files if not name.startswith(".disttrain-"))
        yield from (Path(parent, name) for name in folders if Path(parent, name).is_symlink())


@contextmanager
def lock_archive(name: str = "cleared") -> Iterator[None]:
    """Keep the other ranks out of the blocks with the same name."""
    records.get_records_directory().mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        with suppress(OSError):  # Some file systems have no locks.
            stack.enter_context(file_lock(records.get_records_directory() / f"{name}.lock"))
        yield


def _get_archive() -> Path:
    return records.get_records_directory() / "cleared"


def locate_kept(path: str) -> Path:
    """Return the place of a file in the archive."""
    return _get_archive() / path.lstrip(os.sep)


def _locate_mark(path: str) -> Path:
    return records.get_records_directory() / "rewritten" / hashlib.sha256(os.fsencode(path)).hexdigest()


def _may_be_output(path: str) -> bool:
    """Return False for the files of the system, of caches, of trackers and of the runtime."""
    name = path.removeprefix(journal.get_root()) if env.JOB_DIR in os.environ else path
    return not (_NO_OUTPUT.search(path) or journal.is_log_or_cache(name) or _RUNTIME_FILE.match(name))


def list_written_descriptors() -> set[str]:
    """Return the files that this process has open to write anywhere but at their end, except for its output."""
    files, found = list_open_files(), set()
    for fd, target in files.items():
        with suppress(OSError):
            flags = fcntl.fcntl(fd, fcntl.F_GETFL)
            if flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND and target.startswith(os.sep):
                found.add(target)
    return found - {files.get(1, ""), files.get(2, "")}
