"""Keeps gloo's threads from preempting the training thread when they wake up (docs/design/0029).

gloo's event loop spins on a connection's lock. When a reply wakes it, it can take the core from the thread that sent
the request and still holds that lock, and then it spins for its whole time slice of several milliseconds. Process
groups are therefore created inside `batch_scheduled_threads`. With an idle core this makes no difference.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def batch_scheduled_threads() -> Iterator[None]:
    """Start threads under SCHED_BATCH, which gives the same CPU share but no preemption on wakeup; see sched(7).

    This needs no privilege. A non-default policy is left unchanged, and a refusal by a sandbox is ignored.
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
