"""`VolumeMonitor`: finds out whether the job's volume hangs, by writing one byte to it every few seconds.

A process that waits for a volume looks like one that a driver has blocked. A new pod helps only against the driver, and
loses the snapshot. So the agent and the operator suspend their time limits while the volume does not answer.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_contract.stall import VOLUME_HANG_SECONDS
from disttrain_runtime.system import procfs, syscalls
from disttrain_runtime.system.durable import create_parents
from disttrain_runtime.system.volume_state import PROBE_START

logger = logging.getLogger(__name__)

PROBE_SECONDS = 5.0
"""The time from an answer to the next probe."""
POLL_SECONDS = 1.0
SLOW_SECONDS = 0.2
"""A probe that has waited this long may be the beginning of a hang."""
SETTLE_SECONDS = 30.0
"""How long other requests may stay blocked after a hang, because each one is retried on its own schedule."""
_DEAD_MOUNT_ERRNOS = frozenset({errno.ENOTCONN, errno.ECONNABORTED, errno.ESTALE})
_DEAD_MOUNT_CLASSES = frozenset(
    {
        FailureClass.CODE,
        FailureClass.ENTRYPOINT,
        FailureClass.UNUSABLE_IMAGE,
        FailureClass.RECOVERY,
        FailureClass.SIGNAL,
    }
)
"""How a rank fails whose script, packages or mapped files are on a dead mount."""


class VolumeMonitor:
    """Probes the volume in a thread. Use it on the event loop.

    Args:
        job_dir: The job's directory, or None if it is not on a volume.
        worker: The index of this worker.
        list_killed: Returns the processes that have received SIGKILL. One that still waits for a file in `job_dir`
            counts as a hang too, because a volume with several servers may answer only some requests.
        on_change: Called when `is_hanging` or `hung_seconds` has changed, with True for `is_hanging`.

    Attributes:
        environment: The variables that a rank needs for `system.volume_state`.
        is_hanging: Whether a request has waited for `VOLUME_HANG_SECONDS`.
        hung_seconds: The duration of the hangs since the caller has last reset this value.
    """

    def __init__(
        self,
        job_dir: Path | None,
        worker: int,
        list_killed: Callable[[], Iterable[int]],
        on_change: Callable[[bool], None],
    ) -> None:
        self._list_killed = list_killed
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._requested = threading.Event()
        self._probed_at = 0.0
        self._polled_at = self._unblocked_at = time.monotonic()
        self._hung_at = -math.inf
        self._mount_error: str | None = None
        self.environment: dict[str, str] = {}
        self.is_hanging = False
        self.hung_seconds = 0.0
        if job_dir is not None:
            self._job_dir = job_dir
            self._fd = syscalls.memfd_create("disttrain-volume")
            self.environment = {env.VOLUME_PROBE_FILE: f"/proc/{os.getpid()}/fd/{self._fd}"}
            threading.Thread(target=self._run_probes, args=(worker,), name="volume-probe", daemon=True).start()
            self._loop.call_later(POLL_SECONDS, self._poll)

    def request_probe(self) -> None:
        """Probe the volume now, because a time limit is about to end."""
        self._requested.set()

    def may_be_blocking(self) -> bool:
        """Return whether the volume could be the reason why a process makes no progress."""
        return self._measure_probe() >= SLOW_SECONDS or time.monotonic() - self._hung_at < SETTLE_SECONDS

    def explain_failure(self, failure: Failure) -> Failure:
        """Attribute a failure to the mount if that is dead, so that neither the program nor its snapshot is blamed."""
        if (error := self._mount_error) is None or failure.failure_class not in _DEAD_MOUNT_CLASSES:
            return failure
        message = f"the mount of the job's volume has failed in this pod ({error}): {failure.message}"
        failure = replace(failure, has_lost_position=False, incomplete=None, repetition=None)
        return replace(failure, failure_class=FailureClass.STORAGE, message=message)

    def _measure_probe(self) -> float:
        return time.monotonic() - began if (began := self._probed_at) else 0.0

    def _poll(self) -> None:
        self._loop.call_later(POLL_SECONDS, self._poll)
        now = time.monotonic()
        files = (file for pid in self._list_killed() for file in procfs.list_awaited_files(pid))
        if not any(file.is_relative_to(self._job_dir) for file in files):
            self._unblocked_at = now
        waited = max(self._measure_probe(), now - self._unblocked_at)
        was_hanging, self.is_hanging = self.is_hanging, waited >= VOLUME_HANG_SECONDS
        if self.is_hanging:
            self._hung_at = now
            self.hung_seconds += now - self._polled_at if was_hanging else waited + PROBE_SECONDS
        self._polled_at = now
        if self.is_hanging and not was_hanging:
            logger.warning("the volume of %s has not responded for %.0f s", self._job_dir, waited)
        elif was_hanging and not self.is_hanging:
            logger.info("the volume responds again")
        if self.is_hanging or was_hanging:
            self._on_change(self.is_hanging != was_hanging)

    def _run_probes(self, worker: int) -> None:
        while True:
            self._requested.wait(PROBE_SECONDS)
            self._requested.clear()
            self._publish_start(time.monotonic())
            try:
                self._job_dir = self._job_dir.resolve()  # /proc shows real paths.
                self._write_byte(self._job_dir / paths.LOGS / paths.AGENT_LOGS / f".disttrain-probe-{worker}")
                self._mount_error = None
            except OSError as error:  # An error is an answer, and the next save reports it.
                self._mount_error = error.strerror if error.errno in _DEAD_MOUNT_ERRNOS else None
            self._publish_start(0.0)

    def _publish_start(self, at: float) -> None:
        self._probed_at = at
        os.pwrite(self._fd, PROBE_START.pack(at), 0)

    def _write_byte(self, path: Path) -> None:
        if not path.exists():
            create_parents(path, self._job_dir)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        try:
            os.write(fd, b"\n")
            os.fdatasync(fd)  # Otherwise the page cache would answer.
        finally:
            os.close(fd)
