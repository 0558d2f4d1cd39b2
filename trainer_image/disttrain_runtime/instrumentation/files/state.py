"""The record that a snapshot or a checkpoint has of the script's files, and the ends of the logs in it."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from disttrain_contract import env
from disttrain_runtime.instrumentation.files.databases import SavedDatabases
from disttrain_runtime.instrumentation.files.history import Change, FileHistory
from disttrain_runtime.instrumentation.files.logs import OpenLogs
from disttrain_runtime.instrumentation.files.lost_rows import EMPTY, LostRows, Mark, read_mark
from disttrain_runtime.instrumentation.files.set_up_files import Records
from disttrain_runtime.system.volume_state import is_volume_hanging

MAX_SAVED_PATHS = 256


@dataclass(slots=True, kw_only=True)
class FileState:
    """The record in one rank's snapshot or checkpoint about the script's files.

    Attributes:
        saved: The paths that training has saved last outside the job's directory. They may be lost with the pod.
        open_logs: See `OpenLogs.list_continued`.
        ends: Where each file ended to which training appends, and whether no other program does so.
        set_up_files: See `SetUpFiles.capture`.
        databases: See `databases.capture`.
        tracker_steps: The next step of each run in an experiment tracker that counts its steps itself.
        call_id: Identifies the training call in all processes. Its number does not, because a script that restarts may
            skip the calls that have finished.
    """

    saved: dict[str, None] = field(default_factory=dict)
    open_logs: list[str] = field(default_factory=list)
    ends: dict[str, tuple[int, str, bool]] = field(default_factory=dict)
    set_up_files: Records = field(default_factory=dict)
    databases: SavedDatabases = field(default_factory=dict)
    tracker_steps: dict[str, int] = field(default_factory=dict)
    call_id: int = 0

    @classmethod
    def parse(cls, values: dict[str, Any], call_id: int) -> FileState:
        """Return the record with these fields. One without a `call_id` of its own gets the given one."""
        values = {"call_id": call_id} | values
        return cls(**{name: values[name] for name in cls.__slots__ if name in values})

    def find_lost_saves(self, history: FileHistory) -> set[str]:
        """Return the paths in `saved` that are gone, although the script has not removed them."""

        def was_removed(path: Path) -> bool:
            return any(history.find_earlier(Change.REMOVED, str(each)) for each in (path, *path.parents))

        return {path for path in self.saved if not os.path.lexists(path) and not was_removed(Path(path))}


class LogEnds:
    """Finds where the files to which training appends end at a step, and whether they are this job's alone."""

    def __init__(self, history: FileHistory, logs: OpenLogs) -> None:
        self._history = history
        self._logs = logs
        self._started: dict[str, tuple[int, bool]] = {}
        """For each file that an append has begun, its last step with one, and whether two steps in a row had one."""

    def note_append(self, path: str, state: FileState, step: int) -> None:
        """Note that training appends to a file after `step` completed steps."""
        if path not in self._started and path not in state.ends and is_empty(path):
            self._history.add(Change.STARTED, path, (state.call_id, step))
        elif path not in self._started:
            return
        # Other jobs may add their results to a table that this one has begun, but hardly to a file of its steps.
        last, is_own = self._started.get(path, (-2, False))
        self._started[path] = step, is_own or last + 1 == step
        for oldest in list(self._started)[:-MAX_SAVED_PATHS]:
            self._started.pop(oldest, None)

    def read(self, found: dict[str, tuple[int, str, bool]], earlier: dict[str, tuple[int, str, bool]]) -> None:
        """Fill `found` with the next value of `FileState.ends`, given the last one."""
        appended = [*self._history.list_own(Change.APPENDED), *self._logs.list_continued()]
        for path in [*dict.fromkeys([*earlier, *appended])][-MAX_SAVED_PATHS:]:
            if ".tfevents." not in path and not is_volume_hanging() and (mark := read_mark(path)):
                is_own = path in self._logs.is_rewritten or self._started.get(path, (0, False))[1]
                found[path] = *mark, is_own or (path in earlier and earlier[path][2])

    def list_marks(self, restored: FileState, restored_step: int) -> dict[str, Mark]:
        """Return where each log ended at the restored step."""
        marks = {path: (size, digest) for path, (size, digest, _) in restored.ends.items()}
        for path, (call_id, step) in self._history.list_started().items():
            is_lost = step > restored_step
            # What a rank has begun at the restored step is in its own record, unless that came after the snapshot.
            if step == restored_step and self._history.has_started(path):
                is_lost = path not in restored.ends
            if is_lost and call_id == restored.call_id:
                marks[path] = EMPTY
        return marks

    def find_lost_rows(self, lost_rows: LostRows, restored: FileState, restored_step: int) -> None:
        """Have `lost_rows` find what the steps after the restored one have appended."""
        self._logs.flush()  # The set-up may have written a header again.
        job_directory = os.environ.get(env.JOB_DIR, os.devnull) + os.sep
        own = {path for path, (*_, is_own) in restored.ends.items() if is_own}
        marks = self.list_marks(restored, restored_step)
        lost_rows.find(marks, lambda path: path in own or path.startswith(job_directory))


def is_empty(path: str) -> bool:
    """Return whether a file is empty or missing."""
    try:
        return not Path(path).stat().st_size
    except OSError:
        return True
