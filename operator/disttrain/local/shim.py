"""Gives a local worker the one property of a container that it needs: all of its processes end together.

    python -I -S shim.py COMMAND...

The shim runs the command, forwards SIGTERM to it and adopts its orphans. When the command exits, or when the pipe on
standard input closes because the CLI has ended, the shim kills all descendants. It exits with the command's code, as a
shell reports it. The shim imports only the standard library, so that it starts within milliseconds.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import sys
import time
from collections.abc import Collection, Sequence
from contextlib import suppress

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PARENT = 1
"""The index of the parent's PID among the fields of /proc/PID/stat that follow the name."""
_CANNOT_EXECUTE = 127
_CLEANUP_SECONDS = 5.0
"""`torch_shm_manager` exits two seconds after its last client."""


def become_subreaper() -> None:
    """Make orphaned descendants children of this process."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def list_children(parent: int) -> list[int]:
    """Return the children of a process, including zombies."""
    children = []
    for name in filter(str.isdecimal, os.listdir("/proc")):  # noqa: PTH208
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as stat:  # noqa: PTH123
            if int(stat.read().rpartition(b")")[2].split()[_PARENT]) == parent:
                children.append(int(name))
    return children


def _is_cleanup_process(pid: int) -> bool:
    """Return whether a process is Python's resource tracker or `torch_shm_manager`, and has not exited."""
    with suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:  # noqa: PTH123
        command = file.read()
        return command == b"torch_shm_manager\0" or b".resource_tracker import main;" in command
    return False


def kill_descendants(except_children: Collection[int] = ()) -> None:
    """Kill and reap the descendants of this process, which must be a subreaper.

    Only children are signalled, because their PIDs cannot be reused before they are reaped. The orphans of one round
    are the children of the next. Unlike a pod's /dev/shm, the machine's outlives the worker, so the processes that
    remove shared memory get time to exit by themselves.
    """
    skipped = set(except_children)
    deadline = time.monotonic() + _CLEANUP_SECONDS
    while children := set(list_children(os.getpid())) - skipped:
        if time.monotonic() < deadline:
            children = {pid for pid in children if not _is_cleanup_process(pid)}
        if not children:
            time.sleep(0.01)
        for pid in children:
            try:
                os.kill(pid, signal.SIGKILL)
            except PermissionError:  # It runs as another user, for example through sudo.
                skipped.add(pid)
        for pid in children - skipped:
            os.waitpid(pid, 0)


def _start(command: Sequence[str]) -> int:
    if pid := os.fork():
        return pid
    try:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.execvp(command[0], list(command))
    except OSError as error:
        print(f"cannot run {command[0]}: {error.strerror}", file=sys.stderr, flush=True)
    finally:
        os._exit(_CANNOT_EXECUTE)


def _wait_for_exit(child: int, signals: int) -> int:
    """Wait until the child exits or standard input closes, and return the exit code."""
    while 0 not in select.select([0, signals], [], [])[0]:
        if signal.SIGTERM in os.read(signals, 1024):
            os.kill(child, signal.SIGTERM)
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == child:
                code = os.waitstatus_to_exitcode(exited[1])
                return code if code >= 0 else 128 - code
    return 128 + signal.SIGKILL


def main(command: Sequence[str]) -> int:
    """Run the command and return its exit code once all of its processes have ended."""
    become_subreaper()
    signals, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    try:
        return _wait_for_exit(_start(command), signals)
    finally:
        kill_descendants()


if __name__ == "__main__":
    os._exit(main(sys.argv[1:]))
