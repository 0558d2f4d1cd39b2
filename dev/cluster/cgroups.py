"""Manages the cluster's control groups: `/disttrain/system` for daemons and `/disttrain/<node>` for pods.

Every process of the cluster is below `/disttrain`, so `down` can kill all of them and nothing else.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from dev.cluster.render import CGROUP_ROOT

MOUNT = Path("/sys/fs/cgroup")
SYSTEM = f"{CGROUP_ROOT}/system"


def is_v2(mount: Path = MOUNT) -> bool:
    """Return whether the machine has only the unified (v2) hierarchy."""
    return (mount / "cgroup.controllers").exists()


def hierarchies(mount: Path = MOUNT) -> tuple[Path, ...]:
    """Return the root of each hierarchy: one for v2, and one per controller for v1 or hybrid mode."""
    if is_v2(mount):
        return (mount,)
    # Symbolic links such as cpu -> cpu,cpuacct would be duplicates.
    return tuple(sorted(path for path in mount.iterdir() if not path.is_symlink() and (path / "cgroup.procs").exists()))


def make(name: str) -> None:
    """Create the group in every hierarchy."""
    for root in hierarchies():
        group = root
        for part in Path(name).parts:
            group = group / part
            if not group.exists():
                group.mkdir()
                _initialize(group)


def _initialize(group: Path) -> None:
    """Prepare a new group. A v1 cpuset starts empty and accepts no process, and v2 controllers must be enabled."""
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (group / name).exists() and not is_v2():
            (group / name).write_text((group.parent / name).read_text())
    control = group.parent / "cgroup.subtree_control"
    if control.exists():
        for controller in (group.parent / "cgroup.controllers").read_text().split():
            with contextlib.suppress(OSError):  # Not every controller can be delegated.
                control.write_text(f"+{controller}")


def enter(name: str, pid: int) -> None:
    """Move a process into the group."""
    for root in hierarchies():
        (root / name / "cgroup.procs").write_text(str(pid))


def list_pids(name: str) -> set[int]:
    """Return the PIDs in the group and its descendants."""
    pids: set[int] = set()
    for root in hierarchies():
        for group in _walk(root / name):
            with contextlib.suppress(OSError):  # The group may be removed concurrently.
                pids.update(int(pid) for pid in (group / "cgroup.procs").read_text().split())
    return pids


def _walk(group: Path) -> Iterator[Path]:
    """Yield the group and its descendants, children first."""
    if not group.is_dir():
        return
    for folder, _, _ in os.walk(group, topdown=False):
        yield Path(folder)


def kill(name: str, *, timeout: float = 5.0) -> None:
    """Kill every process in the group, including those forked meanwhile. Raises TimeoutError if some remain."""
    deadline = time.monotonic() + timeout
    while pids := list_pids(name) - {os.getpid()}:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if time.monotonic() > deadline:
            raise TimeoutError(f"processes {sorted(pids)} in control group {name} did not exit after SIGKILL")
        time.sleep(0.02)


def remove(name: str) -> None:
    """Delete the group and everything below it."""
    for root in hierarchies():
        for group in _walk(root / name):
            with contextlib.suppress(OSError):  # Its last process may still be exiting.
                group.rmdir()
