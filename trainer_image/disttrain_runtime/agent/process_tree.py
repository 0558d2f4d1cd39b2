"""How much processes and all that they started have computed: what /proc tells of a program that tells nothing."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.system.process import stat_fields

_TICKS = os.sysconf("SC_CLK_TCK")
_PARENT, _TIMES = 1, slice(11, 15)
"""Places in `stat_fields`: its own time, and that of its children that have ended."""


def list_descendants(root: int) -> dict[int, int]:
    """Map the process ID of every descendant of `root` to its session ID."""
    sessions: dict[int, int] = {}
    pending = [root]
    while pending:
        for child in _list_children(pending.pop()):
            with suppress(ProcessLookupError):
                sessions[child] = os.getsid(child)
                pending.append(child)
    return sessions


def _list_children(pid: int) -> list[int]:
    children: list[int] = []
    with suppress(OSError):  # the process has exited
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread has exited
                children += map(int, (thread / "children").read_text().split())
    return children


def cpu_seconds(roots: Collection[int]) -> dict[int, float]:
    """By root. Read in one pass, whatever their number."""
    parents: dict[int, int] = {}
    used: dict[int, float] = {}
    for place in Path("/proc").iterdir():
        if place.name.isdecimal():
            with suppress(OSError):  # it has ended meanwhile
                fields, pid = stat_fields(place / "stat"), int(place.name)
                parents[pid], used[pid] = int(fields[_PARENT]), sum(map(int, fields[_TIMES])) / _TICKS
    found = dict.fromkeys(roots, 0.0)
    for pid, seconds in used.items():
        while pid and pid not in found:
            pid = parents.get(pid, 0)
        if pid:
            found[pid] += seconds
    return found
