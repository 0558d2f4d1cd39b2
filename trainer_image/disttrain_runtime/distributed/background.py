"""Runs sends and receives in threads, while the main thread trains or sets up."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from threading import Thread

_POLL_SECONDS = 0.1


class BackgroundTransfer:
    """Starts one thread for each function.

    Attributes:
        seconds: The time until the slowest one ended.
    """

    def __init__(self, parts: Sequence[Callable[[], None]], clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._began = clock()
        self._error: Exception | None = None
        self.seconds = 0.0
        self._threads = [Thread(target=self._run, args=(part,), name="state-transfer", daemon=True) for part in parts]
        for thread in self._threads:
            thread.start()

    @property
    def is_done(self) -> bool:
        """Whether all functions have ended, successfully or not."""
        return not any(thread.is_alive() for thread in self._threads)

    def finish(self, timeout: float = math.inf) -> bool:
        """Wait up to `timeout` seconds for all functions, raise the error of any, and return whether all have ended."""
        deadline = self._clock() + timeout
        while not (is_done := self.is_done) and self._error is None and self._clock() < deadline:
            for thread in self._threads:
                thread.join(min(_POLL_SECONDS, deadline - self._clock()))
        if self._error is not None:
            raise self._error
        return is_done

    def join(self) -> None:
        """Wait for all functions after their connections were closed, and ignore their errors."""
        for thread in self._threads:
            thread.join()

    def _run(self, part: Callable[[], None]) -> None:
        try:
            part()
        except Exception as error:  # `finish` raises it in the main thread.
            self._error = error
        self.seconds = self._clock() - self._began
