"""Reads the state of processes from /proc; see proc(5).

The agent uses this to observe ranks without their cooperation. A process can exit at any moment, so each function
documents its result in that case.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# Indexes in the result of `read_stat_fields`.
_STATE = 0
_PARENT = 1
_FLAGS = 6
_USER_TIME = 11
_SYSTEM_TIME = 12
_START_TIME = 19
_EXIT_CODE = 49
_TIMES_WITH_REAPED_CHILDREN = slice(11, 15)
_PF_EXITING = 0x4
_IO_FIELDS = ("rchar:", "wchar:", "read_bytes:")
"""Reads through a memory mapping show only in the last one."""
MIN_PROGRESS_BYTES = 256 * 1024
"""The rise of `read_io_bytes` that counts as progress. Logs and monitoring threads cause smaller ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadStatus:
    """The scheduler's view of a thread at one moment."""

    state: str
    """R running, S sleeping, D waiting for I/O, T stopped, t traced or Z zombie."""
    cpu_seconds: float
    starved_seconds: float
    """The time for which it was runnable but had no CPU, or 0 if the kernel does not measure that."""


@dataclass(frozen=True, slots=True)
class ResidentMemory:
    """The resident memory of a process, in bytes."""

    peak: int
    """The most that it has had. The kernel records this, so no short peak is missed. Mapped files count too."""
    total: int
    anonymous: int

    def exclude_released_files(self, anonymous_peak: int) -> ResidentMemory:
        """Return the sizes with a peak that leaves out files which are no longer mapped, as the kernel can drop them.

        Args:
            anonymous_peak: The sampled peak of `anonymous`, or 0 if it is unknown.
        """
        if not anonymous_peak:
            return self
        return replace(self, peak=min(self.peak, self.total + max(0, anonymous_peak - self.anonymous)))


def read_start_time(pid: int) -> float:
    """Return when a process has started, in seconds since the epoch, or 0 if it no longer exists."""
    try:
        ticks = int(read_stat_fields(f"/proc/{pid}/stat")[_START_TIME])
    except (OSError, IndexError):
        return 0.0
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / _TICKS_PER_SECOND
    return time.time() - age  # noqa: TID251 - it is compared with the times of files


def read_stat_fields(path: Path | str) -> list[str]:
    """Return the fields of a `stat` file after the name, which may contain spaces, parentheses and invalid UTF-8.

    Raises:
        OSError: If the process no longer exists.
    """
    return _read_line(path).rpartition(b")")[2].decode().split()


def read_main_thread(pid: int) -> ThreadStatus | None:
    """Return the status of a process's main thread, or None if the process no longer exists."""
    task = f"/proc/{pid}/task/{pid}"
    try:
        fields = read_stat_fields(f"{task}/stat")
    except OSError:
        return None
    return ThreadStatus(
        state=fields[_STATE],
        cpu_seconds=(int(fields[_USER_TIME]) + int(fields[_SYSTEM_TIME])) / _TICKS_PER_SECOND,
        starved_seconds=_read_starved_seconds(task),
    )


def list_unsafe_threads() -> list[str]:
    """Return the names of this process's other threads, any of which could hold a lock during a fork.

    jemalloc, which pyarrow loads, is exempt because it registers fork handlers.
    """
    names = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # The thread has exited.
            names += [(task / "comm").read_text().strip()] if task.name != str(os.getpid()) else []
    return [name for name in names if not name.startswith("jemalloc")]


def is_exiting(pid: int) -> bool:
    """Return whether a process has exited or is exiting, which can take seconds if it has much memory."""
    try:
        return bool(int(read_stat_fields(Path(f"/proc/{pid}/stat"))[_FLAGS]) & _PF_EXITING)
    except OSError:
        return True


def is_killed(pid: int) -> bool:
    """Return whether a process is exiting, or is a zombie, because of SIGKILL. Return False if that is unknown."""
    try:
        fields = read_stat_fields(Path(f"/proc/{pid}/stat"))
    except OSError:
        return False
    return bool(int(fields[_FLAGS]) & _PF_EXITING) and int(fields[_EXIT_CODE]) & 0x7F == signal.SIGKILL


def read_wait_channel(pid: int) -> str:
    """Return the kernel function in which a process sleeps, or "" if that is unknown."""
    try:
        return Path(f"/proc/{pid}/wchan").read_text().strip("0\n")
    except OSError:
        return ""


def list_blocked_threads(pid: int) -> list[Path]:
    """Return the /proc directories of a process's threads in uninterruptible sleep, or none if it no longer exists."""
    threads = []
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError, IndexError):  # The thread has exited.
                if read_stat_fields(task / "stat")[_STATE] == "D":
                    threads.append(task)
    return threads


def list_awaited_files(pid: int) -> list[Path]:
    """Return the open files on which the blocked threads of a process have made a call such as `write` or `fsync`."""
    files = []
    for task in list_blocked_threads(pid):
        with suppress(OSError, IndexError, ValueError):  # The first argument need not be a descriptor.
            descriptor = int((task / "syscall").read_text().split()[1], 16)
            files.append((task / "fd" / str(descriptor)).readlink())
    return files


def has_signal_handler(pid: int, number: int) -> bool:
    """Return whether a process exists and catches a signal."""
    return _is_in_signal_mask(pid, number, "SigCgt:")


def is_signal_ignored(pid: int, number: int) -> bool:
    """Return whether a process exists and ignores or blocks a signal."""
    return _is_in_signal_mask(pid, number, "SigIgn:", "SigBlk:")


def _is_in_signal_mask(pid: int, number: int, *masks: str) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")  # The name may be invalid UTF-8.
    except OSError:
        return False
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in status.splitlines() if line.startswith(masks))


def read_resident_memory(pid: int) -> ResidentMemory:
    """Return the resident memory of a process, which is zero if the process no longer exists."""
    try:
        fields = Path(f"/proc/{pid}/status").read_bytes().split()
        sizes = [int(fields[fields.index(name) + 1]) * 1024 for name in (b"VmHWM:", b"VmRSS:", b"RssAnon:")]
    except (OSError, ValueError):
        return ResidentMemory(0, 0, 0)
    return ResidentMemory(*sizes)


def read_anonymous_bytes(pid: int) -> int:
    """Return `ResidentMemory.anonymous` from a file that is cheaper to read, or 0 if the process no longer exists."""
    try:
        _, resident, shared, *_ = _read_line(f"/proc/{pid}/statm").split()
    except (OSError, ValueError):
        return 0
    return (int(resident) - int(shared)) * _PAGE_BYTES


def list_process_group(group: int) -> list[int]:
    """Return the members of a process group. Raises OSError if /proc cannot be read."""
    members = []
    for pid in (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal()):
        with suppress(OSError):  # The process has exited.
            members += [pid] if os.getpgid(pid) == group else []
    return members


def list_descendants(root: int) -> dict[int, int]:
    """Map the process ID of every descendant of `root` to its session ID."""
    sessions: dict[int, int] = {}
    pending = [root]
    while pending:
        for child in list_children(pending.pop()):
            with suppress(ProcessLookupError):
                sessions[child] = os.getsid(child)
                pending.append(child)
    return sessions


def read_io_bytes(root: int) -> int:
    """Return a counter that rises with the bytes that a process and its descendants read and write, or 0 if unknown."""
    return sum(_read_io_counter(f"/proc/{pid}/io") for pid in (root, *list_descendants(root)))


def read_foreground_io_bytes(root: int) -> int:
    """Return the counter of `read_io_bytes` without the background threads of `root`."""
    children = sum(_read_io_counter(f"/proc/{pid}/io") for pid in list_descendants(root))
    return children + _read_io_counter(f"/proc/{root}/task/{root}/io")


def read_thread_io_bytes(thread_id: int) -> int:
    """Return the counter of `read_io_bytes` for one thread of this process, given its native ID."""
    return _read_io_counter(f"/proc/self/task/{thread_id}/io")


def _read_io_counter(path: str) -> int:
    with suppress(OSError):  # The process has exited, or the kernel does not count.
        return sum(int(line.split()[1]) for line in Path(path).read_text().splitlines() if line.startswith(_IO_FIELDS))
    return 0


def list_open_files() -> dict[int, str]:
    """Return the target of each descriptor of this process. Other threads may close descriptors meanwhile."""
    targets = {}
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            targets[int(entry.name)] = str(entry.readlink())
    return targets


def list_written_files(root: int) -> set[Path]:
    """Return the files that the descendants of a process have open for writing."""
    files = set()
    for pid in list_descendants(root):
        with suppress(OSError):  # The process has exited.
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    files |= {link.readlink()} if link.lstat().st_mode & 0o200 else set()
    return files


def read_tree_cpu_seconds(roots: Collection[int]) -> dict[int, float]:
    """Map each root PID to the CPU time of that process and all its descendants, in one pass over /proc."""
    parents: dict[int, int] = {}
    used: dict[int, float] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with suppress(OSError):  # The process has exited.
                fields = read_stat_fields(entry / "stat")
                pid = int(entry.name)
                parents[pid] = int(fields[_PARENT])
                used[pid] = sum(map(int, fields[_TIMES_WITH_REAPED_CHILDREN])) / _TICKS_PER_SECOND
    totals = dict.fromkeys(roots, 0.0)
    for pid, seconds in used.items():
        while pid and pid not in totals:
            pid = parents.get(pid, 0)
        if pid:
            totals[pid] += seconds
    return totals


def read_cpu_seconds(pids: Collection[int]) -> dict[int, float]:
    """Return the CPU time of each of these processes that still exists, without the time of its children."""
    seconds = {}
    for pid in pids:
        with suppress(OSError):
            fields = read_stat_fields(Path(f"/proc/{pid}/stat"))
            seconds[pid] = (int(fields[_USER_TIME]) + int(fields[_SYSTEM_TIME])) / _TICKS_PER_SECOND
    return seconds


def read_proportional_bytes(pid: int) -> int:
    """Return a process's share of anonymous and shared memory, or 0 if the process no longer exists."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith(("Pss_Anon:", "Pss_Shmem:")))


def read_environment(pid: int) -> dict[str, str]:
    """Return the variables that a process was started with. Raises OSError if it no longer exists."""
    entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def list_container_processes() -> list[int]:
    """Return the other processes in this process's cgroup, or none if /proc cannot be read."""
    pids = []
    with suppress(OSError):
        own = Path("/proc/self/cgroup").read_bytes()
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has exited.
                if int(entry.name) != os.getpid() and (entry / "cgroup").read_bytes() == own:
                    pids.append(int(entry.name))
    return pids


def list_children(pid: int) -> list[int]:
    """Return the children of a process, or none if the kernel lacks CONFIG_PROC_CHILDREN."""
    children: list[int] = []
    with suppress(OSError):  # The process has exited.
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # The thread has exited.
                children += map(int, (thread / "children").read_text().split())
    return children


def _read_line(path: Path | str) -> bytes:
    """Return the contents of a file with one line. The agent polls these files, and pathlib would triple the cost."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.read(fd, 4096)
    finally:
        os.close(fd)


def _read_starved_seconds(task: str) -> float:
    try:
        return int(_read_line(f"{task}/schedstat").split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        return 0.0


def read_boot_id() -> str:
    """Return the text that identifies this boot of the node, or an empty string if it cannot be read."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""
