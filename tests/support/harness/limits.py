"""Applies real kernel limits to the processes of a test."""

from __future__ import annotations

import os
import resource
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path

import pytest

from dev.cluster import cgroups


class Cgroup:
    """A control group for one test."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._at = {root.name: root / name for root in cgroups.hierarchies()}

    def enter(self, pid: int) -> None:
        cgroups.enter(self.name, pid)

    def no_more_processes(self) -> None:
        """Forbid new processes and threads. Existing ones keep running."""
        self._write("pids", "pids.max", (self._folder("pids") / "pids.current").read_text())

    def any_number_of_processes(self) -> None:
        self._write("pids", "pids.max", "max")

    def processor(self, share: float) -> None:
        """Limit the CPU time to `share` of one core."""
        period = 100_000
        if cgroups.is_v2():
            self._write("cpu", "cpu.max", f"{int(period * share)} {period}")
        else:
            self._write("cpu", "cpu.cfs_quota_us", str(int(period * share)))

    def memory(self) -> int:
        """Return the bytes in use."""
        name = "memory.current" if cgroups.is_v2() else "memory.usage_in_bytes"
        return int((self._folder("memory") / name).read_text())

    def limit_memory(self, size: int) -> None:
        self._write("memory", "memory.max" if cgroups.is_v2() else "memory.limit_in_bytes", str(size))

    def count_oom_kills(self) -> int:
        fields = (self._folder("memory") / ("memory.events" if cgroups.is_v2() else "memory.oom_control")).read_text()
        return int(fields.partition("oom_kill ")[2].split()[0])

    def _write(self, controller: str, file: str, text: str) -> None:
        (self._folder(controller) / file).write_text(text)

    def _folder(self, controller: str) -> Path:
        """Return the controller's directory. In cgroup v1, a hierarchy has one or two controllers (`cpu,cpuacct`)."""
        if cgroups.is_v2():
            return next(iter(self._at.values()))
        return next(folder for name, folder in self._at.items() if controller in name.split(","))


@contextmanager
def temporary_cgroup() -> Iterator[Cgroup]:
    """Yield a new control group, and remove it and its processes afterwards."""
    name = f"disttrain-test-{uuid.uuid4().hex[:8]}"
    try:
        cgroups.make(name)
    except OSError as error:
        pytest.skip(f"no control group can be made here: {error}")
    try:
        yield Cgroup(name)
    finally:
        cgroups.kill(name)
        cgroups.remove(name)


@contextmanager
def limit_file_descriptors(pid: int = 0, but: int = 0) -> Iterator[None]:
    """Allow a process, or this one if `pid` is 0, only `but` more descriptors inside the block."""
    own = pid or os.getpid()
    before = resource.prlimit(own, resource.RLIMIT_NOFILE)
    # For this process, it includes the listing's own.
    taken = {int(entry.name) for entry in Path(f"/proc/{own}/fd").iterdir()}
    free = (number for number in count() if number not in taken)
    limit = next(islice(free, but, None))
    resource.prlimit(own, resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.prlimit(own, resource.RLIMIT_NOFILE, before)
