"""`OpenLogs`: keeps a kill from losing the rows that a script has logged before a snapshot."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any
from weakref import WeakKeyDictionary

from disttrain_contract import env
from disttrain_runtime.instrumentation.files.history import MAX_PATHS
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.system.volume_state import is_volume_hanging

FLUSH_SECONDS = 3.0
"""How long a snapshot waits for the logs. No later snapshot waits while that flush hangs."""
TABLES = (".csv", ".tsv", ".jsonl", ".ndjson")
_DOCUMENTS = (".json", ".yaml", ".yml", ".toml", ".xml", ".html", ".svg")
"""A file with two such documents is invalid."""


class OpenLogs:
    """The logs that one rank has open.

    Attributes:
        expected: The logs that were open at the restored step, and that the script has not opened again.
        is_rewritten: For each file that was opened with "w" in this call, whether that happened more than once.
    """

    def __init__(self) -> None:
        self.expected: set[str] = set()
        self.is_rewritten: dict[str, bool] = {}
        self._streams: WeakKeyDictionary[IO[Any], None] = WeakKeyDictionary()
        self._flush: threading.Thread | None = None

    def choose_mode(self, path: str, mode: str) -> str:
        """Return the mode in which to open a file. A script that opens its log on first use must continue it."""
        if path not in self.expected:
            return mode
        self.expected.discard(path)
        return re.sub("[wx]", "a", mode)

    def add_stream(self, path: str, mode: str, stream: IO[Any]) -> None:
        """Follow a file that the script has opened for writing, if it may be a log."""
        has_rows = "b" not in mode or "a" in mode or path.endswith((*TABLES, ".log", ".txt")) or ".tfevents." in path
        if has_rows and "r" not in mode:
            if "w" in mode and len(self.is_rewritten) < MAX_PATHS:
                self.is_rewritten[path] = path in self.is_rewritten
            with suppress(TypeError):  # The script may have replaced `open` too.
                self._streams[stream] = None

    def list_streams(self) -> dict[IO[Any], str]:
        """Return the present path of each stream that is still open."""
        found = {}
        for reference in self._streams.keyrefs():  # Another thread may add one.
            with suppress(OSError, ValueError):
                if (stream := reference()) is not None:
                    found[stream] = str(Path(f"/proc/self/fd/{stream.fileno()}").readlink())
        return found

    def list_continued(self) -> list[str]:
        """Return the logs that a recovery must continue, as opposed to results that the script has left open."""
        paths = {*self.list_streams().values(), *self.expected}
        return sorted(path for path in paths if not self.is_rewritten.get(path) and not path.endswith(_DOCUMENTS))

    def flush(self, then: Callable[[], object] = lambda: None) -> bool:
        """Flush the logs and the trackers, call `then`, and return whether all has succeeded within `FLUSH_SECONDS`."""
        results: list[bool] = []

        def flush_all() -> None:
            flush_writers()
            results.extend(_flush_stream(stream, path) for stream, path in self.list_streams().items())
            then()

        return self._run_with_timeout(flush_all) and all(results)

    def flush_files(self) -> None:
        """Flush only the open files, which several ranks can share. Flushing a tracker takes longer."""
        if logs := self.list_streams():
            self._run_with_timeout(lambda: [_flush_stream(*log) for log in logs.items()])

    def _run_with_timeout(self, flush: Callable[[], object]) -> bool:
        if self._flush is not None and self._flush.is_alive():
            return False
        self._flush = threading.Thread(target=flush, name="disttrain-logs", daemon=True)
        self._flush.start()
        self._flush.join(FLUSH_SECONDS)
        return not self._flush.is_alive()


def _flush_stream(stream: IO[Any], path: str) -> bool:
    if path.startswith(os.environ.get(env.JOB_DIR, os.sep)) and is_volume_hanging():
        return False  # A blocked write would keep the process from being killed.
    try:
        space = os.fstatvfs(stream.fileno())
        if space.f_blocks and not space.f_bavail:
            return False  # A text file may drop its buffer if the flush fails.
        stream.flush()
    except OSError:
        return False
    except ValueError:  # Another thread has closed it.
        pass
    return True
