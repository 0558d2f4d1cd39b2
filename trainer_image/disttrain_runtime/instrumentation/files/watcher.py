"""`FileWatcher`: follows a script's files through its set-ups and training calls, for any client of the session.

    torch.save(model.state_dict(), f"best-{epoch}.pt")
    os.remove(previous)  # In a repeated step, this succeeds although the first attempt has removed the file.

Nothing is undone. An operation is only skipped if the history shows that this rank has already carried it out.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from enum import Enum, auto
from functools import cache, partial
from itertools import islice
from pathlib import Path

from typing_extensions import override

from disttrain_contract import env
from disttrain_runtime.instrumentation import loop_search
from disttrain_runtime.instrumentation.files import journal
from disttrain_runtime.instrumentation.files.cleared import ClearedFiles, may_be_trigger
from disttrain_runtime.instrumentation.files.history import Change, FileHistory, Position
from disttrain_runtime.instrumentation.files.logs import OpenLogs
from disttrain_runtime.instrumentation.files.lost_rows import LostRows
from disttrain_runtime.instrumentation.files.probes import PathProbes
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.files.refusals import handles_taken_name
from disttrain_runtime.instrumentation.files.restorer import OutputRestorer
from disttrain_runtime.instrumentation.files.set_up_files import Records, SetUpFiles
from disttrain_runtime.instrumentation.files.state import MAX_SAVED_PATHS, FileState, LogEnds, is_empty
from disttrain_runtime.instrumentation.set_up import record
from disttrain_runtime.rank import script_files, training_start
from disttrain_runtime.rank.features import guard, guarded, is_enabled
from disttrain_runtime.rank.script_files import FileLosses, ScriptFiles
from disttrain_runtime.rank.training_start import StartKind
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.volume_state import is_volume_hanging

logger = logging.getLogger(__name__)


class _Phase(Enum):
    SET_UP = auto()
    """Before or between training calls."""
    SEEKING = auto()
    """On the way to the restored step, where the script may run the beginning of an epoch again."""
    TRAINING = auto()


class FileWatcher(ScriptFiles):
    """The files of one rank. All paths are real paths.

    Attributes:
        on_restore: They are called when `state` has been restored.
    """

    def __init__(self, history: FileHistory, logs: OpenLogs) -> None:
        self.logs = logs
        self.cleared = ClearedFiles(history, logs)
        self._restorer = OutputRestorer(self.cleared, history, logs)
        self.lost_rows = LostRows()
        self.set_up_files = SetUpFiles()
        self.state = FileState()
        self.on_restore: list[Callable[[], object]] = []
        self._history = history
        self._probes: PathProbes | None = None
        self._removed_folders: list[str] = []
        self._log_ends = LogEnds(history, logs)
        self._phase = _Phase.SET_UP
        self._position: Position = (0, 0)
        self._restored: Position | None = None
        self._lost_with_pod: set[str] = set()
        self._add_note: Callable[[str], object] = logger.warning

    def watch_set_up(self) -> None:
        """Follow the first set-up of the process, until training begins."""
        self.cleared.begin_set_up(record.current, num_calls=0)
        if not loop_search.is_searching():  # Otherwise `OutputFiles` lets the set-up accept its folder again.
            self._probes = PathProbes(record.SetUpRecord(seed=""), may_hide=False, on_new_path=lambda: None)
        training_start.add_listener(self._stop_probing)

    def _stop_probing(self, kind: StartKind) -> None:
        if self._probes is not None:
            self._probes.close()
        if kind is StartKind.OBSERVED:
            self.cleared.stop_watching()

    @property
    def has_begun(self) -> bool:
        """Whether a training call has begun in this process."""
        return self._position[0] > 0

    # The script's operations

    @guarded(Feature.REPEATED_FILES)
    def prepare_write(self, path: str, *, is_in_place: bool) -> None:
        """Handle a file whose contents are about to be replaced."""
        self.cleared.prepare_write(path, is_in_place=is_in_place)
        self.lost_rows.forget(path)
        if self._phase is _Phase.TRAINING:
            self._record(Change.WRITTEN, path)
            self.set_up_files.note_write(path)

    @guarded(Feature.REPEATED_FILES)
    def prepare_update(self, path: str, change: Change) -> None:
        """Handle a file that is about to be opened for writing, and keeps its contents."""
        self.cleared.prepare_update(path)
        if self._phase is _Phase.TRAINING:
            if change is Change.APPENDED:
                self._log_ends.note_append(path, self.state, self._position[1])
            self._history.add(change, path, self._position)

    @guarded(Feature.REPEATED_FILES)
    def open_without_lost_rows(self, path: str) -> int | None:
        """Return a descriptor from which to read a file instead, if undone steps have appended to it."""
        with suppress(OSError):  # The script then gets the error of its own call, or the file as it is.
            return self.lost_rows.open_copy(path)
        return None

    @guarded(Feature.REPEATED_FILES)
    def prepare_removal(self, path: str, *, is_renamed: bool = False) -> None:
        """Record a removal or a rename before it happens, because a kill takes effect just when a slow call returns."""
        if not os.path.lexists(path) or not (self.has_begun or self.cleared.is_watching):
            return
        self.lost_rows.forget(path)
        self.cleared.note_consumed_path(path, is_renamed=is_renamed)
        if not journal.is_folder(path) and not self.cleared.is_own(path):
            if self._phase is _Phase.TRAINING:
                self.consumed_file = path
            if may_be_trigger(path):  # A script may poll by removing it, and must not see the request a second time.
                return
        self._record(Change.REMOVED, path)

    def note_tree_removal(self, path: str) -> None:
        """Note a folder that the first set-up removes if it exists, so that it can create the folder in each start."""
        if path and self.cleared.is_watching and not self.has_begun:
            self._removed_folders = [*self._removed_folders, path][-MAX_SAVED_PATHS:]

    @guarded(Feature.REPEATED_FILES)
    def note_creation(self, path: str, change: Change = Change.CREATED) -> None:
        """Record that an operation has taken a name that had to be free."""
        self._record(change, path)

    @guarded(Feature.REPEATED_FILES)
    def is_already_done(self, path: str, change: Change) -> bool:
        """Return whether an operation would fail only because an earlier attempt has done it. Each is excused once."""
        if self._restored is None or not path or os.path.lexists(path) == (change is Change.REMOVED):
            return False
        if change is Change.REMOVED and path in self._lost_with_pod:
            self._lost_with_pod.discard(path)
            return True
        if (done_at := self._history.find_earlier(change, path)) is None:
            return False
        if change is Change.CREATED and handles_taken_name():
            return False
        # An operation of the restored step itself may lie on either side of the snapshot.
        is_repeated = done_at > self._restored or done_at == self._position or self._phase is _Phase.SEEKING
        if is_repeated:
            self._history.add(change, path, max(done_at, self._position))
        return is_repeated

    def _record(self, change: Change, path: str) -> None:
        if not self.has_begun:
            return
        self._history.add(change, path, self._position)
        saved = self.state.saved
        saved.pop(path, None)
        is_part_of_save = (journal.is_state(path) or journal.is_folder(path)) and not journal.is_log_or_cache(path)
        if is_part_of_save and self._phase is _Phase.TRAINING:
            self.has_new_saves = True
            if change is not Change.REMOVED and not path.startswith(os.environ.get(env.JOB_DIR, os.devnull) + os.sep):
                saved[path] = None
                for oldest in list(saved)[:-MAX_SAVED_PATHS]:
                    saved.pop(oldest, None)

    # The training call

    @override
    def begin(self, step: int, add_note: Callable[[str], object], *, call_id: int, is_restored: bool) -> None:
        if self._phase is not _Phase.SET_UP:
            return
        self._position = (self._position[0] + 1, step)
        self._restored = self._position if is_restored else None
        self._phase = _Phase.SEEKING
        self._add_note = add_note
        self.state = FileState(call_id=call_id)
        self.cleared.inspect_set_up()
        if not is_restored:
            if self._position[0] == 1 and not is_volume_hanging():
                self.lost_rows.clear()
            self._begin_training()

    @override
    def has_cleared_files(self) -> bool:
        if self._phase is not _Phase.SEEKING:
            return False
        self.logs.flush()  # Another rank may append the earlier rows to this rank's log.
        return self._restorer.has_files

    @override
    def put_back_cleared_files(self) -> None:
        self._restorer.put_back()

    @override
    @guarded(Feature.OUTPUT_FOLDERS)
    def rewind_cleared_files(self, state: str) -> None:
        restored = FileState.parse(values := json.loads(state), self.state.call_id)
        if "ends" in values:
            self._restorer.rewind(self._log_ends.list_marks(restored, self._position[1]), restored.set_up_files)
        self._restorer.rewind_databases(restored.databases)

    @override
    def restore(self, state: str) -> FileLosses:
        if self._phase is not _Phase.SEEKING:
            return FileLosses()
        losses = self._restorer.finish_recovery() or FileLosses()
        with guard(Feature.REPEATED_FILES):
            values = json.loads(state or "{}")
            self.state = FileState.parse(values, self.state.call_id)
            for listener in self.on_restore:  # A flush would replace the trackers' steps with those of this process.
                listener()
            self.logs.expected = {*self.state.open_logs} - {*self.logs.list_streams().values()}
            self._find_lost_files()
            if "ends" in values and self._restored is not None and not is_volume_hanging():
                self._log_ends.find_lost_rows(self.lost_rows, self.state, self._position[1])
        self._begin_training()
        return losses

    def _find_lost_files(self) -> None:
        self._lost_with_pod = self.state.find_lost_saves(self._history)
        if lost := list(filter(journal.is_state, self._lost_with_pod)):
            self._add_note(
                f"files that the script wrote before the restored step are gone, such as {min(lost)}. "
                "Only files on a volume survive the loss of a pod"
            )

    def _read_files(self, found: dict[str, tuple[int, str, bool]], others: Records) -> None:
        self._log_ends.read(found, self.state.ends)
        if not is_volume_hanging():
            others.update(self.set_up_files.capture(found))

    def _begin_training(self) -> None:
        self._phase = _Phase.TRAINING
        self.logs.is_rewritten = dict.fromkeys(self.logs.is_rewritten, False)
        if not is_volume_hanging():
            restored = None if self._restored is None else self.state.set_up_files
            self.set_up_files.begin_training(self.cleared.list_written(), restored)
        self.cleared.end_set_up(self._position)

    @override
    def end_step(self, step: int) -> None:
        if self._phase is _Phase.SEEKING:
            self._begin_training()
        self._position = (self._position[0], step)
        self.lost_rows.end_step()
        self.set_up_files.end_step()
        self.cleared.set_aside()
        self._restorer.discard_last_versions()

    @override
    def flush_shared_logs(self) -> None:
        self.logs.flush_files()

    @override
    def capture(self) -> str:
        self.has_new_saves = False
        ends: dict[str, tuple[int, str, bool]] = {}
        others: Records = {}
        if not self.logs.flush(then=partial(self._read_files, ends, others)):
            self._add_note(
                "the script's logs could not be flushed for a snapshot, because their volume was slow or full. "
                "A failure at such a time can lose their last rows"
            )
        self.state.ends, self.state.set_up_files = dict(ends), dict(others)
        self.state.open_logs = self.logs.list_continued()
        for path in self.state.open_logs:
            self.prepare_update(path, Change.APPENDED)
        self._history.flush()
        state = asdict(replace(self.state, saved=dict(self.state.saved), databases={}))  # Another thread may save.
        return json.dumps(state | {"databases": self.cleared.capture_databases() or {}})

    @override
    def describe_set_up_obstacle(self) -> str:
        if self._probes is None or self.cleared.obstacle or is_volume_hanging():
            return self.cleared.obstacle
        if refused := self._probes.find_refused_path(self._removed_folders):
            self.cleared.obstacle = f"its set-up would refuse {refused}, which exists by now"
        return self.cleared.obstacle

    @override
    def get_loaded_step(self) -> int:
        return RECORDER.loaded_step if RECORDER.has_loaded_state else 0

    @override
    def reads_own_files(self) -> bool:
        if not self.cleared.is_repeated or is_volume_hanging():
            return False
        # An empty file is a marker. Nothing opens it, because the script only tests whether it exists.
        written = (path for path in self._history.list_written() if not journal.is_log_or_cache(path))
        markers = (path for path in islice(written, MAX_SAVED_PATHS) if os.path.lexists(path) and is_empty(path))
        return self.cleared.has_read_result or any(markers)

    @override
    def is_from_training(self, path: Path) -> bool:
        return self.cleared.is_from_training(str(path))

    @override
    def may_be_own(self, path: str) -> bool:
        return self.cleared.is_own(path)

    @override
    def end(self) -> None:
        if self._phase is _Phase.SET_UP:
            return
        self._phase = _Phase.SET_UP
        self._add_note = logger.warning
        self.logs.expected.clear()
        self.lost_rows.end_call()
        if record.current is not None and record.current.is_new_job:
            self._restored = None  # A script that insists on a new name protects the results of the earlier job.
        self.cleared.begin_set_up(record.current, num_calls=self._position[0])


WATCHER = FileWatcher(FileHistory(), OpenLogs())


@cache
def install() -> None:
    """Let the training calls of this process drive `WATCHER`."""
    script_files.current = WATCHER
    if is_enabled(Feature.OUTPUT_FOLDERS):
        WATCHER.watch_set_up()
