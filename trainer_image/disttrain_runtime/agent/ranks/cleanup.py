"""Kills the processes of a rank, except the processes that remove its shared memory and semaphores.

Python's resource tracker and torch's `torch_shm_manager` wait until all their clients have exited, unlink the files
that the clients have left in /dev/shm, and exit. Only they know which names belong to the rank, so the agent lets them
finish and never unlinks anything itself. The shim of a local run (`disttrain.local.shim`) does the same when an agent
exits.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.system import procfs

_TRACKER_COMMAND = re.compile(rb"\0-c\0from [\w.]+\.resource_tracker import main;")
"""Also matches the copies of the tracker in joblib and multiprocess."""
_SHM_MANAGER_NAME = b"torch_shm_manag\n"


def is_resource_tracker(pid: int) -> bool:
    """Return whether a process is a running resource tracker."""
    # Reading the command line of a process that hangs in the kernel can block, so most are ruled out before.
    if procfs.is_signal_ignored(pid, signal.SIGTERM):
        with suppress(OSError):
            return _TRACKER_COMMAND.search(Path(f"/proc/{pid}/cmdline").read_bytes()) is not None
    return False


def is_cleanup_process(pid: int) -> bool:
    """Return whether a process is a resource tracker or a `torch_shm_manager`."""
    try:
        return Path(f"/proc/{pid}/comm").read_bytes() == _SHM_MANAGER_NAME or is_resource_tracker(pid)
    except OSError:
        return False


def kill_processes(list_processes: Callable[[], Iterable[int]]) -> set[int]:
    """Send SIGKILL to the listed processes except the cleanup processes, and return the latter.

    The listing is repeated until it has nothing new, because a process may fork or be adopted in the meantime.
    """
    seen, kept = set[int](), set[int]()
    while found := set(list_processes()) - seen:
        seen |= found
        kept.update(filter(is_cleanup_process, found))
        for pid in found - kept:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
    return kept


def kill_process_group(leader: int) -> None:
    """Send SIGKILL to a process group except its cleanup processes."""
    with suppress(OSError):  # Listing the group needs a free descriptor.
        if kill_processes(lambda: procfs.list_process_group(leader)):
            return
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)
