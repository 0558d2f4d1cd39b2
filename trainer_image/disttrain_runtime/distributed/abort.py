"""Aborts a gloo process group by shutting down its sockets, and counts the bytes that they carry.

gloo has no abort, so a rank whose peer is frozen or unreachable would wait for the full timeout. Shutting down a
socket, which any thread can do, makes the collectives on both of its ends fail at once. gloo does not expose its
sockets, so they are recognized by their options. The user's connections and those of NCCL are left alone.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import sys
import termios
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from disttrain_runtime.distributed.links import Links

_FDS = "/proc/self/fd"
_TCP_INFO = struct.Struct("=128xQ64xQQ")
"""`struct tcp_info` up to `tcpi_bytes_received`, `tcpi_bytes_sent` and `tcpi_bytes_retrans` (Linux 4.19)."""
_TIMEVAL_BYTES = 16
LINGER_SECONDS = 0.05
"""The delay before peers see an abort. Even on a busy machine, they have answered pending requests by then."""
_MAX_IDLE_CHECKS = 8
"""After this many checks a group counts as idle anyway, because an asynchronous strategy may never stop sending."""


class GroupSockets:
    """The connections of gloo, of the store and of `Links`, including later ones. Create it before forming a group."""

    def __init__(self, *, includes_existing: bool = False) -> None:
        self._preexisting = {} if includes_existing else _list_sockets()
        self._earlier_links = None if includes_existing else Links.latest
        self._store_port = os.environ.get("MASTER_PORT")
        self._peers: list[tuple[int, str]] = []
        self._last_traffic: list[tuple[int, int]] | None = None
        self._idle_checks = 0
        self._lingering: dict[str, socket.socket] = {}
        """Duplicates of the aborted sockets by kernel name, which keep them open for their peers."""

    def record_peers(self) -> None:
        """Record the connections that `has_lost_peer` watches. Call this when the default group is connected."""
        self._peers = [(fd, name) for fd, name in self._list_new_sockets() if _is_group_socket(fd, name, None)]

    def is_idle(self) -> bool:
        """Return whether there was no traffic since the last call and nothing is unread.

        An abort then interrupts no collective that could still have completed.
        """
        group = self._list_group_sockets()
        before = self._last_traffic
        self._last_traffic = [_read_traffic(fd, name) for fd, name in group]
        self._idle_checks += 1
        return self._idle_checks > _MAX_IDLE_CHECKS or (
            self._last_traffic == before and not any(_count_unread(fd, name) for fd, name in group)
        )

    def has_lost_peer(self) -> bool:
        """Return whether a recorded connection has closed. All ranks notice a death."""
        links = self._get_links()
        return (links is not None and links.is_broken) or any(_read_name(fd) != name for fd, name in self._peers)

    def _get_links(self) -> Links | None:
        return Links.latest if Links.latest is not self._earlier_links else None

    def abort(self) -> None:
        """Shut down the connected TCP sockets: for this process at once, and for the peers after `LINGER_SECONDS`.

        At first only reading is shut down, and a duplicate descriptor keeps each socket open after gloo closes it. That
        way no write fails on either side, which gloo would not report to the waiting thread (docs/design/0018).
        """
        if (links := self._get_links()) is not None:
            links.close()
        for fd, name in self._list_group_sockets():
            with suppress(OSError), _duplicate(fd, name) as connection:  # It was just closed.
                self._stop_reading(name, connection)
        try:
            threading.Timer(LINGER_SECONDS, self.close).start()
        except RuntimeError:  # No more threads can be started.
            self.close()

    def _stop_reading(self, name: str, connection: socket.socket) -> None:
        try:
            if name not in self._lingering:
                self._lingering[name] = connection.dup()
        except OSError:  # No descriptor is left.
            connection.shutdown(socket.SHUT_RDWR)
        else:
            connection.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        """Close the aborted sockets for their peers too. Any thread may call this, any number of times."""
        for name in list(self._lingering):
            if (connection := self._lingering.pop(name, None)) is not None:
                with connection, suppress(OSError):  # The peer closed it first.
                    connection.shutdown(socket.SHUT_RDWR)

    def close_after_linger(self) -> None:
        """Close the aborted sockets before the process exits, because forked loader processes would keep them open."""
        if self._lingering:
            time.sleep(LINGER_SECONDS)
            self.close()

    def sent(self) -> int:
        """Return the TCP payload bytes sent on the open sockets, without retransmissions."""
        return sum(_read_traffic(fd, name)[1] for fd, name in self._list_new_sockets())

    def _list_group_sockets(self) -> list[tuple[int, str]]:
        """Return the descriptor and the kernel name of each socket of the group."""
        return [(fd, name) for fd, name in self._list_new_sockets() if _is_group_socket(fd, name, self._store_port)]

    def _list_new_sockets(self) -> Iterator[tuple[int, str]]:
        return ((fd, name) for fd, name in _list_sockets().items() if self._preexisting.get(fd) != name)


def _is_group_socket(fd: int, name: str, store_port: str | None) -> bool:
    """Return whether a socket is a connection of gloo, or of the store at `store_port`.

    gloo sets SO_REUSEADDR, TCP_NODELAY and two equal timeouts on a non-blocking socket. Timeouts have no effect on such
    a socket, so other libraries have no reason for this combination.
    """
    with suppress(OSError), _duplicate(fd, name) as connection:  # It is not TCP, has no peer, or was just closed.
        if not connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY):
            return False
        if str(connection.getpeername()[1]) == store_port:
            return True
        if not connection.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR):
            return False
        receive = connection.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEVAL_BYTES)
        send = connection.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL_BYTES)
        is_gloo = any(send) and send == receive and not os.get_blocking(connection.fileno())
        return is_gloo or str(connection.getsockname()[1]) == store_port
    return False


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
        return os.readlink(f"{_FDS}/{fd}")  # noqa: PTH115 - pathlib is too slow for a hundred calls per recovery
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


def _count_unread(fd: int, name: str) -> int:
    """Return the number of bytes in the receive queue."""
    with suppress(OSError), _duplicate(fd, name) as connection:  # A listening socket has no queue.
        return int.from_bytes(fcntl.ioctl(connection, termios.FIONREAD, bytes(4)), sys.byteorder)
    return 0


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
