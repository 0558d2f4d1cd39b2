"""Runs small writes on a background thread, so that training does not block on a slow or hung volume.

Writes, such as a claim of the fence, run in order. `wait` is bounded: once the oldest pending write is
`WAIT_TIMEOUT_SECONDS` old, every call returns at once until that write completes.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable

WAIT_TIMEOUT_SECONDS = 2.0
"""Measured from the submission of the oldest pending write. A healthy disk needs milliseconds.

A caller that waits should be in the SAVING phase, in which hang detection allows minutes.
"""
MAX_PENDING = 10_000
"""The queue limit. Further writes are rejected."""


class BackgroundWriter:
    """A queue of writes and the thread that runs them. The thread starts at the first `submit`."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        self._pending: deque[tuple[float, Callable[[], None]]] = deque()
        """The submission time and the function of each write. The first entry is in progress."""
        self._error: BaseException | None = None
        self._thread_started = False

    def submit(self, write: Callable[[], None]) -> bool:
        """Queue a write and return True, or return False if the queue is full.

        If an earlier write has failed, this raises its exception. The writes that were queued after it are dropped.
        """
        with self._changed:
            self.raise_pending_error()
            if len(self._pending) >= MAX_PENDING:
                return False
            self._pending.append((self._clock(), write))
            self._changed.notify_all()
            if not self._thread_started:
                self._thread_started = True
                threading.Thread(target=self._run, name="background-writer", daemon=True).start()
        return True

    def wait(self) -> bool:
        """Wait for all pending writes, and return False on a timeout. Raise the exception of a failed write."""
        with self._changed:
            while self._pending and (remaining := self._pending[0][0] + WAIT_TIMEOUT_SECONDS - self._clock()) > 0:
                self._changed.wait(remaining)
            self.raise_pending_error()
            return not self._pending

    def raise_pending_error(self) -> None:
        """Raise the exception of a failed write, if there is one. Each exception is raised only once."""
        with self._changed:
            error = self._error
            self._error = None
        if error is not None:
            raise error

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._pending:
                    self._changed.wait()
                _, write = self._pending[0]
            error: BaseException | None = None
            try:
                write()
            except BaseException as caught:  # Raised again on the submitting thread.
                error = caught
            with self._changed:
                self._pending.popleft()
                if error is not None:
                    self._error = error
                    self._pending.clear()
                self._changed.notify_all()
