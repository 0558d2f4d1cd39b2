"""Lets training take priority over the threads that work in the background."""

from __future__ import annotations

import os
import threading
from contextlib import suppress

NICENESS = 10
"""Such a thread gets a tenth of a contested core. A rank that waits for it leaves its own core free."""


def lower_thread_priority() -> None:
    """Lower the priority of the calling thread for good. On Linux, each thread has its own. A refusal is ignored."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
