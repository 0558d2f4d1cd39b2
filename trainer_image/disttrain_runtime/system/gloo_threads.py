"""gloo's threads wait for their turn when they wake, and do not push aside the thread that runs (docs/decisions/0029).

Its event loop only tries the lock of a connection, and tries again at once. Woken by the answer to a message, it takes the core from the very thread
that sent it and still holds that lock, and spins until its time is up: milliseconds. With a free core nothing changes, for it is given that one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def batch_scheduled_threads() -> Iterator[None]:
    """Threads that this one starts inside are SCHED_BATCH: the same share of the processor, but no preemption at waking; see sched(7).

    It takes no privilege. A policy that somebody has chosen stays, and a sandbox that refuses costs only speed.
    """
    changed = False
    with suppress(OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            changed = True
    try:
        yield
    finally:
        if changed:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
