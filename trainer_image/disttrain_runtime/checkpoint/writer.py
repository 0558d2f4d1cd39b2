"""`BackgroundWriter`: the thread in which a rank writes and hashes its files, and in which rank zero commits."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.drafts import ScriptCheckpoint, seal_draft
from disttrain_runtime.checkpoint.manifest import FileEntry
from disttrain_runtime.checkpoint.saved_steps import CurrentCall, SavedSteps
from disttrain_runtime.checkpoint.script_saves import retry_without_caches
from disttrain_runtime.checkpoint.sharing import CheckpointFile, FileWriter
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.system import procfs
from disttrain_runtime.system.priority import lower_thread_priority

SLOW_SAVE_SECONDS = 600.0
"""A save that makes no progress for this long, and for three times the duration of the last one, is reported."""


class BackgroundWriter:
    """Runs one task on the volume at a time, and tells from the thread's I/O whether it makes progress."""

    def __init__(
        self, call: CurrentCall, store: CheckpointStore, steps: SavedSteps, clock: Callable[[], float]
    ) -> None:
        self._call = call
        self._store = store
        self._steps = steps
        self._clock = clock
        self.executor = ThreadPoolExecutor(1, "disttrain-checkpoint", self._start_thread)
        self._thread_id = self._io_bytes = 0
        self.progressed_at = 0.0
        self._write_progress: tuple[int, float] | None = None
        self._writer = FileWriter()

    def _start_thread(self) -> None:
        self._thread_id = threading.get_native_id()
        lower_thread_priority()

    def write_files(
        self, draft: Path, files: Mapping[str, CheckpointFile], replaced: Path | None = None
    ) -> Future[list[FileEntry]]:
        """Start writing this rank's files into a draft, in the background thread. The result raises OSError.

        For `replaced`, see `FileWriter.write`.
        """

        def write() -> list[FileEntry]:
            # A volume that was detached leaves an empty folder, which must not be taken for it.
            draft.mkdir(parents=self._store.has_directory_per_pod, exist_ok=True)
            return [self._writer.write(draft, name, file, replaced) for name, file in files.items()]

        def discard() -> None:
            for name in files:
                (draft / name).unlink(missing_ok=True)

        def write_or_make_room() -> list[FileEntry]:
            try:
                return retry_without_caches(draft, write, discard)
            except OSError as error:
                if error.errno not in space.FULL_ERRNOS or self._call.config.rank_info.rank != 0:
                    raise
            discard()
            self._steps.make_room()
            return write()

        self._write_progress = None
        return self.executor.submit(write_or_make_room)

    def seal_files(
        self, draft: Path, source: Path | None, names: Collection[str] | None, *, is_finished: bool
    ) -> Future[list[FileEntry]]:
        """Start hashing this pod's draft, with the files `names` of `source`, or all. Raises OSError."""
        script = ScriptCheckpoint(source, draft, link=not is_finished, names=names) if source is not None else None
        sealed = self.executor.submit(lambda: list(seal_draft(draft, script)))
        if script is not None:
            sealed.add_done_callback(lambda _: script.close())
        return sealed

    def is_write_hung(self) -> bool:
        """Return whether this rank's `write_files` has made no progress for `SLOW_SAVE_SECONDS`."""
        io_bytes, now = procfs.read_thread_io_bytes(self._thread_id), self._clock()
        if self._write_progress is None or io_bytes != self._write_progress[0]:
            self._write_progress = io_bytes, now
        return now - self._write_progress[1] > SLOW_SAVE_SECONDS

    def poll_progress(self) -> bool:
        """Return whether the background thread has read or written data since the last call."""
        before, self._io_bytes = self._io_bytes, procfs.read_thread_io_bytes(self._thread_id)
        self.progressed_at = self._clock()
        return self._io_bytes - before >= procfs.MIN_PROGRESS_BYTES

    def make_room_after_commits(self) -> None:
        """Wait for the earlier tasks, and then delete older checkpoints."""
        with suppress(RuntimeError):  # The thread has ended if the script saves at exit.
            self.executor.submit(self._steps.make_room).result()
