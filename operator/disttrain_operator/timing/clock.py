"""A wall clock that follows the system clock but never jumps.

Deadlines, back-offs and TTLs are stored as wall-clock times so that they survive a restart. A step of the system clock
could end jobs that have hours left or delay a restart for an hour, so the operator slews toward the new time instead.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

logger = logging.getLogger(__name__)

SLEW_RATE = 0.1
"""How much faster or slower the clock runs while it slews. An offset of one hour is corrected in ten."""
MIN_LOGGED_STEP = timedelta(seconds=1)
"""The smallest step that is logged. NTP adjusts a healthy clock by milliseconds."""


def _wall() -> datetime:
    return datetime.now(UTC)


class SteadyClock:
    """A callable that returns the current UTC time.

    It is monotonic, and its rate is within `SLEW_RATE` of real time.
    """

    def __init__(self, wall: Callable[[], datetime] = _wall, clock: Callable[[], float] = time.monotonic) -> None:
        self._wall = wall
        self._clock = clock
        self._now = wall()
        self._last_tick = clock()
        self._offset = timedelta(0)

    def __call__(self) -> datetime:
        tick = self._clock()
        elapsed = timedelta(seconds=tick - self._last_tick)
        self._last_tick = tick
        offset = self._wall() - self._now - elapsed
        self._log_step(offset)
        max_correction = elapsed * SLEW_RATE
        correction = max(-max_correction, min(max_correction, offset))
        self._now += elapsed + correction
        self._offset = offset - correction
        return self._now

    def _log_step(self, offset: timedelta) -> None:
        """Log each step of the system clock once."""
        step = offset - self._offset
        if abs(step) >= MIN_LOGGED_STEP:
            seconds = step.total_seconds()
            logger.warning("the system clock jumped by %+.1f s; deadlines and back-offs follow gradually", seconds)
