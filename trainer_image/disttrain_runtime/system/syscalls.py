"""Linux system calls that some Python builds do not expose.

Python omits ``os.memfd_create`` when it is built against an old C library, as conda-forge's is, even if the running
kernel supports it. These functions use ctypes on every build, so that there is only one code path.
"""

from __future__ import annotations

import ctypes
import errno
import os

_MFD_CLOEXEC = 1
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


def _call(name: str, number: int, *arguments: int | bytes | None) -> int:
    # syscall(2) reads every argument as a long, but ctypes passes a Python int as a C int.
    values = [ctypes.c_long(value) if isinstance(value, int) else value for value in (number, *arguments)]
    return _check_result(name, _libc.syscall(*values))


def _check_result(name: str, result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return result
