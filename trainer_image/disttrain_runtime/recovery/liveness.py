"""The first word of a process's death: a lock that it took and never gives back.

A parent hears of a dead child when the kernel has taken its memory apart: 15 to 40 ms with torch loaded, 100 ms and more with a
large model, seconds for one on a GPU. Robust locks are freed before that (`exit_mm_release` in the kernel's `do_exit`), within a
fraction of a millisecond. So a rank takes one on the page that it shares with its agent, and a thread of the agent waits for it.

pthread_mutexattr_setrobust(3), futex(2). Standard library only: the agent imports this.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
from collections.abc import Callable
from threading import Thread

ROOM = 48
"""Bytes of a `pthread_mutex_t`: 40 on x86, 48 on ARM."""
_SHARED = _ROBUST = 1
_libc = ctypes.CDLL(None)


def prepare(page: mmap.mmap, at: int) -> None:
    """Lay the lock into the page, free. To be done before anybody else has the page."""
    kind = ctypes.create_string_buffer(ROOM)
    _libc.pthread_mutexattr_init(kind)
    _libc.pthread_mutexattr_setpshared(kind, _SHARED)
    _libc.pthread_mutexattr_setrobust(kind, _ROBUST)
    _libc.pthread_mutex_init(_lock(page, at), kind)


def promise(page: mmap.mmap, at: int) -> None:
    """Take the lock until this thread ends. Called on the main thread of a rank. Not waited for: whoever else has the page, as a rank's child
    may, is not the one that is watched."""
    # The page stays for ever: when the process ends, the kernel looks for the lock there.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(page))
    _libc.pthread_mutex_trylock(_lock(page, at))


def await_death(fd: int, size: int, at: int, dies: Callable[[], None]) -> None:
    """Call `dies`, on a thread of its own, when whoever has the lock has ended. There must be somebody who has it.

    The thread has a mapping of its own, which outlives the caller's.
    """
    page = mmap.mmap(fd, size)

    def wait() -> None:
        lock = _lock(page, at)
        if _libc.pthread_mutex_lock(lock) == errno.EOWNERDEAD:
            dies()
        _libc.pthread_mutex_unlock(lock)

    Thread(target=wait, name="death-notice", daemon=True).start()


def _lock(page: mmap.mmap, at: int) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * ROOM).from_buffer(page, at)
