"""What the kernel knows about a process's main thread: does it run, wait, stand still?"""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

from disttrain_runtime.system.process import stat_fields

_TICKS = os.sysconf("SC_CLK_TCK")
_STATE, _FLAGS, _USER, _SYSTEM, _EXIT_CODE = 0, 6, 11, 12, 49
"""Places in `stat_fields`."""
_PF_EXITING = 0x4


@dataclass(frozen=True, slots=True, kw_only=True)
class MainThread:
    """At one moment."""

    state: str
    cpu_seconds: float
    starved_seconds: float
    """It could run, but got no processor; 0 where the kernel does not count that."""


def look(pid: int) -> MainThread | None:
    """None: the process is gone."""
    task = Path(f"/proc/{pid}/task/{pid}")
    try:
        fields = stat_fields(task / "stat")
    except OSError:
        return None
    return MainThread(
        state=fields[_STATE],
        cpu_seconds=(int(fields[_USER]) + int(fields[_SYSTEM])) / _TICKS,
        starved_seconds=_starved(task),
    )


def is_ending(pid: int) -> bool:
    """It will run no more of its program. Until it is gone may take seconds, with much memory."""
    try:
        return bool(int(stat_fields(Path(f"/proc/{pid}/stat"))[_FLAGS]) & _PF_EXITING)
    except OSError:
        return True


def is_killed(pid: int) -> bool:
    """Whether it is ending, or has ended and is not reaped, because of SIGKILL. False also when we may not know."""
    try:
        fields = stat_fields(Path(f"/proc/{pid}/stat"))
    except OSError:
        return False
    return bool(int(fields[_FLAGS]) & _PF_EXITING) and int(fields[_EXIT_CODE]) & 0x7F == signal.SIGKILL


def waiting_in(pid: int) -> str:
    """The kernel function in which it sleeps, if the kernel tells."""
    try:
        return Path(f"/proc/{pid}/wchan").read_text().strip("0\n")
    except OSError:
        return ""


def _starved(task: Path) -> float:
    try:
        return int((task / "schedstat").read_text().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        return 0.0
