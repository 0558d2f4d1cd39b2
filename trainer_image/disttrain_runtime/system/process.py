"""What the kernel can do for a process and Python has no name for."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_ARG_START = 48 - 3
"""Field 48 of /proc/self/stat, in `stat_fields`."""
_libc = ctypes.CDLL(None, use_errno=True)


def kill_on_parent_exit(parent: int) -> None:
    """Called in a new child of the agent: the kernel kills it when the agent dies, however the agent dies."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # it died in between
        os._exit(128 + signal.SIGKILL)


def adopt_orphans() -> None:
    """Grandchildren whose parent died become ours, as they do for PID 1, so that we can end and reap them."""
    if _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER)")


def prefer_for_oom(pid: int, *, prefer: bool = True) -> None:
    """Let the kernel take this process first when memory runs out, or no sooner than us. A wish, not a condition."""
    with suppress(OSError):
        score = "1000" if prefer else Path("/proc/self/oom_score_adj").read_text()
        Path(f"/proc/{pid}/oom_score_adj").write_text(score)


def signal_main_thread(pid: int, number: int) -> None:
    """Not whichever thread is there first. A C library older than glibc 2.30 cannot say which."""
    try:
        _libc.tgkill(pid, pid, number)
    except AttributeError:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def stat_fields(path: Path) -> list[str]:
    """What stands in a /proc/…/stat behind the name, which may hold blanks, parentheses and half a letter. Raises OSError: it is gone."""
    return path.read_bytes().rpartition(b")")[2].decode().split()


def catches(pid: int, number: int) -> bool:
    """Whether this signal has a handler there; by default most of them kill."""
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")  # the name, again
    except OSError:
        return False
    caught = next((line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")), "0")
    return bool(int(caught, 16) >> (number - 1) & 1)


def own_bytes(pid: int) -> int:
    """Memory that a process has in use and no file stands behind; 0 when it is gone."""
    try:
        _, resident, of_files, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
    except OSError:
        return 0
    return (resident - of_files) * os.sysconf("SC_PAGE_SIZE")


def set_process_name(name: str) -> None:
    """What /proc/PID/comm says: who is who in a pod. Called on the main thread; the kernel keeps 15 characters."""
    _libc.prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


def set_command_line(argv: Sequence[str]) -> None:
    """Let `ps` show this command line instead of the one that was executed, cut to the room that one left."""
    try:
        fields = stat_fields(Path("/proc/self/stat"))
    except OSError:
        return
    start, end = int(fields[_ARG_START]), int(fields[_ARG_START + 1])
    line = b"".join(os.fsencode(word) + b"\0" for word in argv)[: end - start - 1] if end > start else b""
    if line:  # all zeros: not ours to read
        ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)
