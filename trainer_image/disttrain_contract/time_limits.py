"""The one setting with which tests and benchmarks shorten the time limits that take minutes.

All such limits shrink by the same factor, so they keep their order. `spec.recovery.hangTimeoutSeconds` would not do,
because it also permits restarts that the defaults do not. Limits on starts and heartbeats never shrink, because imports
and the scheduler are no faster in a test.
"""

from __future__ import annotations

import os

TIME_SCALE_VARIABLE = "_DISTTRAIN_TIME_SCALE"
"""The factor. Each process reads it once, and the workers of a local job inherit it from the CLI."""
_SCALE = float(os.environ.get(TIME_SCALE_VARIABLE) or 1)


def scale_limit(seconds: float) -> float:
    """Return the value of a time limit in this process."""
    return seconds * _SCALE
