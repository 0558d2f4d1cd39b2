"""Counts the bytes that the TCP sockets of this process carry."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_FDS = "/proc/self/fd"
_TCP_INFO = struct.Struct("=128xQ64xQQ")
"""`struct tcp_info` up to `tcpi_bytes_received`, `tcpi_bytes_sent` and `tcpi_bytes_retrans` (Linux 4.19)."""


class GroupSockets:
    """The connections that are opened from now on. Create it before forming a group."""

    def __init__(self) -> None:
        self._preexisting = _list_sockets()

    def sent(self) -> int:
        """Return the TCP payload bytes sent on the open sockets, without retransmissions."""
        return sum(_read_traffic(fd, name)[1] for fd, name in self._list_new_sockets())

    def _list_new_sockets(self) -> Iterator[tuple[int, str]]:
        return ((fd, name) for fd, name in _list_sockets().items() if self._preexisting.get(fd) != name)


def count_traffic() -> int:
    """Return the TCP payload bytes that all open sockets of this process have received and sent."""
    return sum(sum(_read_traffic(fd, name)) for fd, name in _list_sockets().items())


def _list_sockets() -> dict[int, str]:
    """Return the kernel name of each open socket by descriptor. Descriptors are reused, but names are not."""
    names = {fd: _read_name(fd) for fd in map(int, os.listdir(_FDS))}  # noqa: PTH208 - see _name
    return {fd: name for fd, name in names.items() if name.startswith("socket:")}


def _read_name(fd: int) -> str:
    """Return the kernel name of a descriptor, or an empty string if it is closed."""
    try:
        return os.readlink(f"{_FDS}/{fd}")  # noqa: PTH115 - pathlib is too slow for a hundred calls per report
    except OSError:
        return ""


def _read_traffic(fd: int, name: str) -> tuple[int, int]:
    """Return the bytes received and sent, without retransmissions."""
    # The socket may not be TCP or may just have closed, and an older kernel has a shorter struct.
    with suppress(OSError, struct.error), _duplicate(fd, name) as connection:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        received, sent, retransmitted = _TCP_INFO.unpack(info)
        return int(received), int(sent - retransmitted)
    return 0, 0


@contextmanager
def _duplicate(fd: int, name: str) -> Iterator[socket.socket]:
    """Yield the socket through a duplicate descriptor, which is always closed afterwards.

    The owner may close `fd` at any time, and any thread's next file then gets that number. A leaked duplicate of a
    locked file would hold the lock for the life of the process.

    Raises:
        OSError: `fd` no longer refers to the socket `name`.
    """
    copy = os.dup(fd)
    try:
        if _read_name(copy) != name:
            raise OSError(f"{name} is closed")
        # Without this flag, `socket.setdefaulttimeout` would make the owner's socket non-blocking.
        connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=copy)
    except BaseException:
        os.close(copy)
        raise
    with connection:
        yield connection
