"""Reads how many CPUs this container may use, and of what kind they are."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_QUOTA_FILES = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
"""The files with the quota and its period, in version 2 and in version 1 of cgroups."""


def read_processor_features() -> str:
    """Return the CPU features by which compilers and numerical libraries choose their kernels."""
    with suppress(OSError), Path("/proc/cpuinfo").open() as lines:
        return next((line for line in lines if line.startswith(("flags", "Features"))), os.uname().machine)
    return os.uname().machine


def count_usable_cpus(cgroup: Path = Path("/sys/fs/cgroup")) -> float:
    """Return the container's CPU limit, or the number of CPUs on which this process may run if that is lower."""
    cpus = float(len(os.sched_getaffinity(0)))
    for names in _QUOTA_FILES:
        with suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
            quota, period = (int(word) for name in names for word in (cgroup / name).read_text().split())
            if quota > 0:
                return min(cpus, quota / period)
    return cpus
