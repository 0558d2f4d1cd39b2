"""Linux process controls that the standard library lacks: parent-death signal, subreaper, OOM score and names.

The agent, the ranks and the checkpoint helper processes use these. To inspect a process, see `procfs`.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.system.procfs import read_stat_fields

FORK_SERVER = "fork-server"
"""The process name (/proc/PID/comm) of the fork server."""
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_ARG_START = 48 - 3
"""The index of field 48 of /proc/self/stat in the result of `read_stat_fields`."""
_libc = ctypes.CDLL(None, use_errno=True)


def kill_on_parent_exit(parent: int) -> None:
    """Have the kernel send SIGKILL to this process when its parent, whose PID is `parent`, exits for any reason."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # The parent exited before the call.
        os._exit(128 + signal.SIGKILL)


def become_subreaper() -> None:
    """Make orphaned descendants children of this process, as for PID 1, so that it can kill and reap them."""
    if _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER)")


def set_oom_preference(pid: int) -> None:
    """Make a process the OOM killer's first choice. Errors are ignored."""
    with suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("1000")


def signal_main_thread(pid: int, number: int) -> None:
    """Send a signal to the main thread of a process. Before glibc 2.30, any thread may receive it."""
    try:
        _libc.tgkill(pid, pid, number)
    except AttributeError:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def process_name(rank: int) -> str:
    """Return the process name (/proc/PID/comm) of a rank."""
    return f"rank-{rank}"


def set_process_name(name: str) -> None:
    """Set /proc/PID/comm. Call this on the main thread. The kernel keeps the first 15 bytes."""
    _libc.prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


def set_command_line(argv: Sequence[str]) -> None:
    """Overwrite the command line that `ps` shows. It is truncated to the length of the original one."""
    try:
        fields = read_stat_fields(Path("/proc/self/stat"))
    except OSError:
        return
    start = int(fields[_ARG_START])
    end = int(fields[_ARG_START + 1])
    line = b"".join(os.fsencode(word) + b"\0" for word in argv)[: end - start - 1] if end > start else b""
    if line:  # Both addresses are zero if the kernel hides them.
        ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)
