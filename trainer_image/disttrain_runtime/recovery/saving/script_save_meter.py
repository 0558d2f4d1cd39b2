"""`ScriptSaveMeter`: says once that a script's own saves take much of its time. They are never deferred or changed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

MIN_FRACTION = 0.03
"""The share of the time from which the saves are worth a message."""
MIN_SECONDS = 30.0
"""A job that has lost less than this so far may be a short trial."""


class ScriptSaveMeter:
    """Times the saves of one training call. `report` gets the message."""

    def __init__(self, clock: Callable[[], float], report: Callable[[str], None]) -> None:
        self._clock = clock
        self._report = report
        self._first_end: float | None = None
        self._seconds = 0.0
        self._has_reported = False

    @contextmanager
    def measure(self, setting: str) -> Iterator[None]:
        """Count the block as a save. `setting` turns such saves off, and is empty if the script depends on them."""
        began = self._clock()
        yield
        now = self._clock()
        if self._first_end is None:  # Only the time between two saves shows how frequent they are.
            self._first_end = now
            return
        self._seconds += now - began
        elapsed = now - self._first_end
        if setting and not self._has_reported and self._seconds >= max(MIN_SECONDS, MIN_FRACTION * elapsed):
            self._has_reported = True
            self._report(
                f"the script's own saves take {100 * self._seconds / elapsed:.0f} % of the time. If it needs them only "
                f"to resume, set {setting}, because disttrain writes its own checkpoints"
            )
