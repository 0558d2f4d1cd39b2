"""`GroupFence`: ends the ranks of a pod that the operator has replaced without being able to tell it.

A pod on a node that is cut off may still reach its volume and train on. The fence of the checkpoints refuses its
commits, but not a script's own saves. So each new group is announced on the volume, and a pod without a connection to
the operator looks for that announcement.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from disttrain_contract import paths
from disttrain_runtime.system.durable import create_parents, replace_file

POLL_SECONDS = 0.5
"""New ranks need longer than this to start and to write anything."""


class GroupFence:
    """Writes and reads the announcement in a thread, because the volume may hang. Use it on the event loop.

    Args:
        job_dir: The job's directory on the volume.
        job_uid: The job. The announcements of an earlier job with the same name are ignored.
        on_fenced: Called on the event loop with the incarnation that has replaced the watched one.
    """

    def __init__(self, job_dir: Path, job_uid: str, on_fenced: Callable[[int], None]) -> None:
        self._job_dir = job_dir
        self._path = job_dir / paths.LOGS / paths.AGENT_LOGS / ".disttrain-start"
        self._job_uid = job_uid
        self._on_fenced = on_fenced
        self._loop = asyncio.get_running_loop()
        self._announced = self._written = 1  # The first group has no predecessor.
        self._watched: int | None = None
        self._changed = threading.Event()
        threading.Thread(target=self._run, name="group-fence", daemon=True).start()

    def announce(self, incarnation: int) -> None:
        """Tell the pods of all earlier incarnations to end their ranks."""
        if incarnation > self._announced:
            self._announced = incarnation
            self._changed.set()

    def watch(self, incarnation: int | None) -> None:
        """Look for the announcement of a successor of this incarnation, or stop looking if it is None."""
        if incarnation != self._watched:
            self._watched = incarnation
            self._changed.set()

    def _run(self) -> None:
        while True:
            has_work = self._watched is not None or self._written < self._announced
            self._changed.wait(POLL_SECONDS if has_work else None)
            self._changed.clear()
            with suppress(OSError):  # The volume may be full or away, so the next round tries again.
                self._write()
            with suppress(OSError, ValueError, RuntimeError):  # There is no announcement, or the event loop is closed.
                self._check()

    def _write(self) -> None:
        if (incarnation := self._announced) > self._written:
            create_parents(self._path, self._job_dir)
            replace_file(self._path, f"{self._job_uid} {incarnation}".encode())
            self._written = incarnation

    def _check(self) -> None:
        if (watched := self._watched) is not None:
            job_uid, incarnation = self._path.read_text().split()
            if job_uid == self._job_uid and int(incarnation) > watched:
                self._loop.call_soon_threadsafe(self._on_fenced, int(incarnation))
