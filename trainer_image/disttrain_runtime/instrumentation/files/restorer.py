"""`OutputRestorer`: puts back the files that `ClearedFiles` has kept, and returns them to the restored step."""

from __future__ import annotations

import filecmp
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.instrumentation.files import backups, databases, journal, rewind, set_up_files
from disttrain_runtime.instrumentation.files.cleared import (
    ClearedFiles,
    list_written_descriptors,
    locate_kept,
    lock_archive,
    may_be_trigger,
)
from disttrain_runtime.instrumentation.files.history import Change, FileHistory
from disttrain_runtime.instrumentation.files.logs import TABLES, OpenLogs
from disttrain_runtime.instrumentation.files.lost_rows import Mark, read_mark
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.script_files import FileLosses
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.volume_state import is_volume_hanging, run_or_defer


class OutputRestorer:
    """One rank's part in a recovery of the output."""

    def __init__(self, cleared: ClearedFiles, history: FileHistory, logs: OpenLogs) -> None:
        self._cleared = cleared
        self._history = history
        self._logs = logs
        self._returned: set[str] = set()
        """The files, other than logs, to which this rank has given their last version."""
        self._moved_ends: set[str] = set()
        """The files whose length a recovery may have changed while the script has them open."""

    @property
    def has_files(self) -> bool:
        """Whether `put_back` or `rewind` may have anything to do."""
        if self._returned or (self._cleared.databases and not is_volume_hanging()):
            return True
        return bool(self._cleared.list_kept() or (self._cleared.may_have_archive and rewind.list_versions()))

    @guarded(Feature.OUTPUT_FOLDERS)
    def put_back(self) -> None:
        """Return the files of the archive whose names are free, the logs, and the files that this rank has reset."""
        self._cleared.read_versions()
        reset = {os.path.realpath(path): path for path in self._cleared.reset}  # A new folder may have become a link.
        with suppress(OSError), lock_archive():
            kept = self._cleared.list_kept()
            for path in [path for path in kept if not os.path.lexists(path) and self._is_missed(path)]:
                with suppress(OSError):
                    if self._history.find_writes(path) is Change.APPENDED and not locate_kept(path).is_symlink():
                        rewind.add_version(path, locate_kept(path))
                    else:
                        backups.put_back(locate_kept(path), Path(path))
                        self._returned.add(path)
            for path in filter(os.path.lexists, kept):
                with suppress(OSError):
                    is_same = journal.read_version(path) == journal.read_version(locate_kept(path))
                    may_change = path in reset or self._history.find_writes(path) is Change.APPENDED
                    if is_same or (may_change and self._undo_reset(locate_kept(path), Path(path))):
                        locate_kept(path).unlink(missing_ok=True)
                        self._cleared.reset.discard(reset.get(path, ""))  # The start of an epoch may empty it again.
                        self._cleared.native.discard(path)
            for path, version in rewind.list_versions().items():
                try:
                    rewind.put_back(path, version)
                except OSError:
                    self._cleared.lost.append(path)
                self._moved_ends.add(path)
        self._moved_ends.update(reset)
        self._seek_ends()

    def _is_missed(self, path: str) -> bool:
        """Return whether training needs a removed file back."""
        writes = self._history.find_writes(path)
        if (
            RECORDER.loaded_step
            and self._cleared.is_first_call
            and RECORDER.earlier_steps.get(path, 0) > RECORDER.loaded_step
        ):
            # A script that loads its own saves may remove the incomplete ones.
            return Path(path).parent.exists() and not journal.is_state(path)
        has_lost_folder = not Path(path).parent.exists()
        if writes is Change.APPENDED or locate_kept(path).is_symlink():
            return True
        if not may_be_trigger(str(locate_kept(path))):  # The logger of a framework may have other columns by now.
            return bool(writes) or has_lost_folder or not path.endswith(TABLES)
        # The set-up may have meant to remove a stale lock, or a request to stop.
        is_flag = Path(path).suffix in ("", ".lock", ".pid") or not locate_kept(path).stat().st_size
        return not is_flag and (bool(writes) or has_lost_folder)

    def _undo_reset(self, kept: Path, path: Path) -> bool:
        """Give a file that was started anew its earlier contents, and return whether it has them."""
        writes = self._history.find_writes(str(path))
        if filecmp.cmp(kept, path, shallow=False):
            return True
        if writes is Change.APPENDED:
            if (end := read_mark(str(kept))) and read_mark(str(path), end[0]) == end:  # The set-up has only added rows.
                return True
            if is_safe := backups.keep_replaced(path, is_overwritten=True):
                rewind.add_version(str(path), kept)
            else:
                self._cleared.lost.append(str(path))
            return is_safe
        is_open = str(path) in list_written_descriptors()
        is_mapped_array = (
            kept.stat().st_size == path.stat().st_size and str(path) in Path("/proc/self/maps").read_text()
        )
        # With another size than after the last set-up, it may hold what another program has written since.
        size = str(path.stat().st_size)
        is_own = writes is not None and self._cleared.earlier.written.get(str(path), size).partition("-")[0] == size
        # A library that has the file open would not notice other contents.
        if not is_own or (is_open and not is_mapped_array) or not backups.keep_replaced(path, is_overwritten=is_open):
            self._cleared.lost.append(str(path))
            return False
        if is_open:
            with kept.open("rb") as source, path.open("r+b") as target:
                shutil.copyfileobj(source, target)
        else:
            backups.put_back(kept, path)
        self._returned.add(str(path))
        return True

    @guarded(Feature.OUTPUT_FOLDERS)
    def rewind(self, ends: Mapping[str, Mark], others: set_up_files.Records) -> None:
        """Return the files that are back to the restored step, given the ends of its logs and its other records."""
        with suppress(OSError), lock_archive():
            versions = rewind.list_versions()
            for path in {*versions, *self._returned}:
                try:
                    if path in versions and path in ends:
                        rewind.cut(path, versions[path], ends[path])
                    elif path in others and not set_up_files.restore_contents(path, *others[path]):
                        self._cleared.lost.append(path)
                except OSError:
                    self._cleared.lost.append(path)

    @guarded(Feature.OUTPUT_FOLDERS)
    def rewind_databases(self, saved: databases.SavedDatabases) -> None:
        """Return the rows that the set-up has reset to the restored step, after `put_back`."""
        with suppress(OSError), lock_archive():
            for path, database in self._cleared.databases.items():
                outcome = database.put_back(saved.get(path), is_removed=path in self._cleared.lost)
                self._cleared.lost = [each for each in self._cleared.lost if each != path] + [path] * (
                    outcome is databases.Outcome.LOST
                )
                if outcome is databases.Outcome.UNCHECKED:
                    self._cleared.native.add(path)
                elif outcome is databases.Outcome.BACK:
                    self._cleared.native -= {path + suffix for suffix in ("", "-wal", "-journal", "-shm")}

    def _seek_ends(self) -> None:
        for stream, path in self._logs.list_streams().items():
            if path in self._moved_ends:
                with suppress(OSError, ValueError):
                    stream.seek(0, os.SEEK_END)

    @guarded(Feature.OUTPUT_FOLDERS)
    def finish_recovery(self) -> FileLosses:
        """Describe the output of training that is not back in place, and set it aside."""
        self._seek_ends()
        lost, self._cleared.lost = sorted(set(self._cleared.lost)), []
        certain = [f"the earlier contents of {summarize_names(lost)}"] if lost else []
        possible = []
        if native := sorted(self._cleared.native.difference(lost)):
            possible.append(f"the contents of {summarize_names(native)}, which the set-up may have emptied")
        kept = self._cleared.list_kept()
        if archive := self._cleared.set_aside():
            names = summarize_names([Path(path).name for path in kept])
            possible.append(f"files that the set-up has removed or emptied ({names}), which are kept in {archive}")
        return FileLosses(certain, possible)

    def discard_last_versions(self) -> None:
        """Delete what `rewind` needs, because training has made a step."""
        for database in self._cleared.databases.values():
            database.discard_earlier_tables()
        if self._moved_ends:
            run_or_defer(rewind.discard_versions)
        self._returned.clear()
        self._moved_ends.clear()
