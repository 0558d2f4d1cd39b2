"""Linux system calls that some Python builds do not expose.

Python omits ``os.memfd_create``, ``os.pidfd_open`` and ``signal.pidfd_send_signal`` when it is built against an old C
library, as conda-forge's is, even if the running kernel supports them. These functions use ctypes on every build, so
that there is only one code path.
"""

from __future__ import annotations

import ctypes
import errno
import os

_MFD_CLOEXEC = 1
# Only glibc 2.36 and later wrap the pidfd calls. Their numbers are the same on all architectures that PyTorch supports.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
# For C libraries without the wrapper (glibc before 2.27).
_SYS_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279, "ppc64le": 360, "s390x": 350}

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


def memfd_create(name: str) -> int:
    """Create an anonymous in-memory file and return its descriptor, which is closed on exec.

    Raises:
        OSError: If the kernel refuses the call.
    """
    if hasattr(_libc, "memfd_create"):
        return _check_result("memfd_create", _libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC))
    machine = os.uname().machine
    if machine not in _SYS_MEMFD_CREATE:
        raise OSError(errno.ENOSYS, f"memfd_create on {machine} requires glibc 2.27 or later")
    return _call("memfd_create", _SYS_MEMFD_CREATE[machine], os.fsencode(name), _MFD_CLOEXEC)


def inotify_init() -> int:
    """Return a descriptor from which file events are read. Raises OSError."""
    return _check_result("inotify_init1", _libc.inotify_init1(os.O_CLOEXEC))


def inotify_add_watch(fd: int, path: bytes, mask: int) -> int:
    """Watch a file, and return the number that its events carry. Raises OSError."""
    return _check_result("inotify_add_watch", _libc.inotify_add_watch(fd, path, mask))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process and becomes readable when the process exits.

    Raises:
        OSError: If the kernel refuses the call; ``ProcessLookupError`` if the process does not exist.
    """
    return _call("pidfd_open", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signum: int) -> None:
    """Send a signal to the process that a descriptor from `pidfd_open` refers to.

    Raises:
        OSError: If the kernel refuses the call; ``ProcessLookupError`` if the process has been reaped.
    """
    _call("pidfd_send_signal", _SYS_PIDFD_SEND_SIGNAL, pidfd, signum, None, 0)


def _call(name: str, number: int, *arguments: int | bytes | None) -> int:
    # syscall(2) reads every argument as a long, but ctypes passes a Python int as a C int.
    values = [ctypes.c_long(value) if isinstance(value, int) else value for value in (number, *arguments)]
    return _check_result(name, _libc.syscall(*values))


def _check_result(name: str, result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return result
