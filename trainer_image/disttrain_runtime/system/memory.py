"""Reads the container's memory cgroup: its limit, its current use and its OOM kills.

The agent uses the kill count to tell an OOM kill from any other SIGKILL, and the use to decide whether new ranks fit
beside a snapshot. A rank decides in the same way whether its snapshots fit. Both cgroup v1 and v2 are supported.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_runtime.system.procfs import read_boot_id

_UNLIMITED = 2**60
"""cgroup v1 represents "no limit" as a number close to 2**63."""
_UNRECLAIMABLE = ("anon", "rss", "shmem")
"""The entries of memory.stat that are not backed by a file. cgroup v1 calls anonymous memory `rss`."""


@dataclass(frozen=True, slots=True)
class MemoryCgroup:
    """The files of a memory cgroup that contain its event counters and its limit."""

    events: Path
    limit: Path

    def oom_kills(self) -> int:
        """Return the number of OOM kills since the container started, or 0 if it is unavailable."""
        try:
            fields = self.events.read_text().split()
            return int(fields[fields.index("oom_kill") + 1])
        except (OSError, ValueError, IndexError):
            return 0

    def limit_bytes(self) -> int | None:
        """Return the memory limit, or None if there is none."""
        try:
            limit = int(self.limit.read_text())
        except (OSError, ValueError):  # Without a limit, cgroup v2 contains "max".
            return None
        return limit if limit < _UNLIMITED else None

    def unreclaimable_bytes(self) -> int:
        """Return the use by processes and /dev/shm, without the page cache, or 0 if it is unavailable."""
        try:
            lines = map(str.split, self.events.with_name("memory.stat").read_text().splitlines())
            return sum(int(value) for name, value in lines if name in _UNRECLAIMABLE)
        except (OSError, ValueError):
            return 0


def find_memory_cgroup(
    root: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")
) -> MemoryCgroup:
    """Return this process's memory cgroup. In a container, it is often mounted as the root of the hierarchy."""
    v1, v2 = _read_cgroup_paths(membership)
    candidates = [
        *_v1_candidates(root / "memory" / v1.lstrip("/") if v1 else None),
        *_v2_candidates(root / v2.lstrip("/") if v2 else None),
        *_v1_candidates(root / "memory"),
        *_v2_candidates(root),
    ]
    return next((group for group in candidates if group.events.exists()), candidates[-1])


def _read_cgroup_paths(membership: Path) -> tuple[str, str]:
    """Return the v1 and the v2 path, from lines of the form `5:memory:/path` and `0::/path`."""
    v1 = v2 = ""
    try:
        for line in membership.read_text().splitlines():
            number, controllers, path = line.split(":", 2)
            if "memory" in controllers.split(","):
                v1 = path
            elif number == "0" and not controllers:
                v2 = path
    except (OSError, ValueError):
        pass
    return v1, v2


def _v1_candidates(directory: Path | None) -> list[MemoryCgroup]:
    return [MemoryCgroup(directory / "memory.oom_control", directory / "memory.limit_in_bytes")] if directory else []


def _v2_candidates(directory: Path | None) -> list[MemoryCgroup]:
    return [MemoryCgroup(directory / "memory.events", directory / "memory.max")] if directory else []


@dataclass(frozen=True, slots=True)
class MemoryLimit:
    """The memory of a container or a machine, in bytes. `key` is equal for the processes that share it."""

    key: str
    size: int
    used: int
    is_container: bool


def read_memory_limits(group: MemoryCgroup) -> list[MemoryLimit]:
    """Return the limit of the cgroup if it has one, and the machine's memory. Unreadable ones are left out."""
    limits = []
    machine = read_boot_id() or socket.gethostname()  # The pods of a node have different host names.
    if (size := group.limit_bytes()) is not None:
        key = f"{machine}/{group.limit.stat().st_ino}"
        limits.append(MemoryLimit(key, size, group.unreclaimable_bytes(), is_container=True))
    with suppress(OSError, ValueError):
        total, available = _read_sizes("/proc/meminfo", b"MemTotal:", b"MemAvailable:")
        limits.append(MemoryLimit(machine, total, total - available, is_container=False))
    return limits


def _read_sizes(path: str, *names: bytes) -> list[int]:
    fields = Path(path).read_bytes().split()
    return [int(fields[fields.index(name) + 1]) * 1024 for name in names]


class MemoryMonitor:
    """Counts the OOM kills of ranks since the last `reset`, excluding the kills of the fork server."""

    def __init__(self, group: MemoryCgroup) -> None:
        self._group = group
        self._baseline = self._accounted = group.oom_kills()
        self._discounted = 0

    def reset(self) -> None:
        """Restart the count when new ranks start."""
        self._baseline = self._accounted = self._group.oom_kills()
        self._discounted = 0

    def discount_kill(self) -> None:
        """Attribute one new OOM kill, if there is one, to a fork server that died of an unexpected SIGKILL."""
        now = self._group.oom_kills()
        if now > self._accounted:
            self._accounted += 1
            self._discounted += 1

    def count_rank_kills(self) -> int:
        """Return the number of OOM kills of ranks and their children since the last `reset`."""
        return self._group.oom_kills() - self._baseline - self._discounted

    def unreclaimable_bytes(self) -> int:
        """Return the memory in use that the kernel cannot reclaim."""
        return self._group.unreclaimable_bytes()

    def limit_bytes(self) -> int | None:
        """Return the memory limit, or None if there is none."""
        return self._group.limit_bytes()
