"""Tells a rank whether the job's volume hangs, so that it can put off the work that training does not need.

A write to a hanging volume may block in the kernel. The process then cannot even be killed, and keeps its devices. The
agent probes the volume (`agent.volume_monitor`), and keeps the start of the unanswered probe in an in-memory file.
"""

from __future__ import annotations

import atexit
import os
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from disttrain_contract import env
from disttrain_contract.stall import VOLUME_HANG_SECONDS

PROBE_START = struct.Struct("=d")
"""The contents of the file: a time on CLOCK_MONOTONIC, or 0 if the volume has answered."""
_POLL_SECONDS = 0.1
_last_thread: threading.Thread | None = None


def is_volume_hanging() -> bool:
    """Return whether the agent's probe has waited for `VOLUME_HANG_SECONDS`. This does not touch the volume."""
    with suppress(KeyError, OSError, struct.error):
        began: float = PROBE_START.unpack(Path(os.environ[env.VOLUME_PROBE_FILE]).read_bytes())[0]
        return 0 < began <= time.monotonic() - VOLUME_HANG_SECONDS
    return False


def run_or_defer(action: Callable[[], object]) -> None:
    """Run an action that uses the volume, and wait for it unless the volume hangs.

    Deferred actions run in order when the volume responds, if the process still exists. `OSError` is ignored.
    """
    global _last_thread
    thread = threading.Thread(target=_run_after, args=(_last_thread, action), name="volume-access", daemon=True)
    try:
        thread.start()
        _last_thread = thread
    except RuntimeError:  # The interpreter is exiting, or no more threads can be started.
        _run_after(_last_thread, action)
    _wait_for_actions()


def _run_after(previous: threading.Thread | None, action: Callable[[], object]) -> None:
    while (previous is not None and previous.is_alive()) or is_volume_hanging():
        time.sleep(_POLL_SECONDS)
    with suppress(OSError):
        action()


@atexit.register
def _wait_for_actions() -> None:
    while (thread := _last_thread) is not None and thread.is_alive() and not is_volume_hanging():
        thread.join(_POLL_SECONDS)
