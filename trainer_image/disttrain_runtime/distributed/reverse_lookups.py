"""Disables the reverse DNS lookups of torch's TCPStore, so that a recovery never waits for a name server.

For its log, TCPStore looks up the host name of every peer and blocks on the answer. One lost packet costs 5 s, and the
name server may have been on the node that just failed. There is no option to turn this off, but torch stops for good
after one failed lookup (pytorch/pytorch#159007). Each rank therefore provokes such a failure at startup.
"""

from __future__ import annotations

import ctypes
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from disttrain_runtime.torch_compat.c10d import TCPStore

_UNNAMED_ADDRESS = "127.0.0.254"
"""A loopback address that is not in /etc/hosts."""
_STORE_TIMEOUT = timedelta(seconds=1)


class _ResolverState(ctypes.Structure):
    """The first fields of `struct __res_state`, which is thread-local; see resolver(3)."""

    _fields_ = (("retrans", ctypes.c_int), ("retry", ctypes.c_int))


def disable_reverse_lookups() -> None:
    """Disable reverse lookups for all TCPStores of this process. Other DNS lookups are unaffected.

    This redirects stderr for a moment, so call it before other threads may write there.
    """
    thread = threading.Thread(target=_provoke_failed_lookup, name="reverse-lookups")
    with suppress(RuntimeError, OSError), _suppress_stderr():  # A failure only makes recovery slower.
        thread.start()
        thread.join()


def _provoke_failed_lookup() -> None:
    with suppress(AttributeError, RuntimeError, OSError):  # The C library is not glibc, or there is no loopback.
        libc = ctypes.CDLL(None)
        libc.__res_init()
        libc.__res_state.restype = ctypes.POINTER(_ResolverState)
        libc.__res_state().contents.retry = 0
        with socket.create_server((_UNNAMED_ADDRESS, 0)) as server:
            port = server.getsockname()[1]
            fd = server.detach()
        TCPStore(
            _UNNAMED_ADDRESS, port, is_master=True, timeout=_STORE_TIMEOUT, wait_for_workers=False, master_listen_fd=fd
        )


@contextmanager
def _suppress_stderr() -> Iterator[None]:
    """Hide torch's warning about the failed lookup, which would mislead users."""
    with open(os.devnull, "wb") as devnull, open(os.dup(2), "wb") as stderr:  # noqa: PTH123
        os.dup2(devnull.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(stderr.fileno(), 2)
