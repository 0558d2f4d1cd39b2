"""No recovery waits for a name server, which may have been on the very node that is gone.

torch's store asks for the name behind each address that it connects to or accepts, for its log, and waits for the answer: 5 s for one lost packet.
It has no switch for that, but gives up for good once a lookup has failed (pytorch/pytorch#159007). So one is made to fail, at once and ahead.
"""

from __future__ import annotations

import ctypes
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from torch._C._distributed_c10d import TCPStore

_NAMELESS = "127.0.0.254"
"""This machine, by an address that /etc/hosts does not know."""
_PATIENCE = timedelta(seconds=1)


class _Resolver(ctypes.Structure):
    """How `struct __res_state` begins, see resolver(3). Each thread has its own."""

    _fields_ = (("retrans", ctypes.c_int), ("retry", ctypes.c_int))


def disable_reverse_lookups() -> None:
    """Those of torch's stores in this process; the task's own lookups stay as they are. Call it before anybody else may write to stderr."""
    thread = threading.Thread(target=_fail_once, name="reverse-lookups")
    with suppress(RuntimeError, OSError), _unheard():  # without it a recovery may be slower, no more
        thread.start()
        thread.join()


def _fail_once() -> None:
    with suppress(AttributeError, RuntimeError, OSError):  # not glibc, or no loopback
        libc = ctypes.CDLL(None)
        libc.__res_init()
        libc.__res_state.restype = ctypes.POINTER(_Resolver)
        libc.__res_state().contents.retry = 0
        with socket.create_server((_NAMELESS, 0)) as server:
            port, fd = server.getsockname()[1], server.detach()
        TCPStore(_NAMELESS, port, is_master=True, timeout=_PATIENCE, wait_for_workers=False, master_listen_fd=fd)


@contextmanager
def _unheard() -> Iterator[None]:
    """torch warns of that failure, and people would look for its cause."""
    with open(os.devnull, "wb") as nowhere, open(os.dup(2), "wb") as stderr:  # noqa: PTH123
        os.dup2(nowhere.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(stderr.fileno(), 2)
