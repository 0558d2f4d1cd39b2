"""A group's connections: cut them from any thread, so that whoever waits in a collective gets an error at once; count.

gloo has no abort: a rank that waits for a peer which is stopped, or behind a cut cable, would wait until the time-out.
But its connections are ours, and a connection that is shut down ends every wait on both of its ends.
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

SENT_BYTES_METRIC = "sentBytesPerStep"
"""The metric that tells what compression and rare meetings save."""
_FDS = "/proc/self/fd"
_TRAFFIC = struct.Struct("=128xQ64xQQ")
"""The kernel's `struct tcp_info` up to `tcpi_bytes_received`, `tcpi_bytes_sent` and `tcpi_bytes_retrans` (Linux 4.19)."""
LINGER_SECONDS = 0.05
"""From a cut until peers see it: also on a busy machine they have answered by then what this rank had asked for."""
_LOOKS = 8
"""After so many, what never rests is taken to rest: threads of an asynchronous strategy may exchange for ever."""


class GroupSockets:
    """The TCP sockets that this process opens from now on. Made before a group is formed: then they are the group's."""

    def __init__(self) -> None:
        self._others = _sockets()
        self._settled: dict[int, str] | None = None
        self._seen: list[tuple[int, int]] | None = None
        self._looks = 0
        self._held: dict[str, socket.socket] = {}
        """By name: cut, and still open for their peers."""

    def settle(self) -> None:
        """The group is complete: what is opened from now on is somebody else's, the user's database say."""
        self._settled = dict(self._open())

    def at_rest(self) -> bool:
        """Whether nothing has come or gone since this was asked last, and all that came was read: then a cut ends no exchange that could
        have been finished."""
        group = self._group()
        before, self._seen = self._seen, [_traffic(fd, name) for fd, name in group]
        self._looks += 1
        return self._looks > _LOOKS or (self._seen == before and not any(_unread(fd, name) for fd, name in group))

    def lost(self) -> bool:
        """Whether one of a complete group's is gone. Each rank has one to every other, so all know of a death, whoever they wait for."""
        return any(_name(fd) != name for fd, name in (self._settled or {}).items())

    def abort(self) -> None:
        """Those that are open now end: here at once, for their peers a moment later. A listening socket stays as it is: it has no peer.

        Only reading ends at first, and a descriptor of our own keeps each open when gloo has closed its one. So no write fails on either
        side, which is what gloo tells nobody of (docs/decisions/0018).
        """
        for fd, name in self._group():
            with suppress(OSError), _borrowed(fd, name) as connection:  # no peer, or closed in between
                if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.type == socket.SOCK_STREAM:
                    connection.getpeername()
                    self._stop_reading(name, connection)
        try:
            threading.Timer(LINGER_SECONDS, self.hang_up).start()
        except RuntimeError:  # no room for a thread
            self.hang_up()

    def _stop_reading(self, name: str, connection: socket.socket) -> None:
        try:
            if name not in self._held:
                self._held[name] = connection.dup()
        except OSError:  # no room for a descriptor
            connection.shutdown(socket.SHUT_RDWR)
        else:
            connection.shutdown(socket.SHUT_RD)

    def hang_up(self) -> None:
        """Those that were cut end for their peers, too, now. From any thread, and more than once."""
        for name in list(self._held):
            if (connection := self._held.pop(name, None)) is not None:
                with connection, suppress(OSError):  # the peer was first
                    connection.shutdown(socket.SHUT_RDWR)

    def linger(self) -> None:
        """Before this process ends: loaders that it has forked have the same connections, and would keep them open."""
        if self._held:
            time.sleep(LINGER_SECONDS)
            self.hang_up()

    def sent(self) -> int:
        """Bytes that the kernel has sent on those that are open now, each once: payload, without TCP's headers."""
        return sum(_traffic(fd, name)[1] for fd, name in self._open())

    def _group(self) -> list[tuple[int, str]]:
        """Those that are the group's and nobody else's."""
        return list(self._open() if self._settled is None else self._settled.items())

    def _open(self) -> Iterator[tuple[int, str]]:
        return ((fd, name) for fd, name in _sockets().items() if self._others.get(fd) != name)


def _sockets() -> dict[int, str]:
    """Descriptor → the kernel's name of the socket. A number is used again, a name is not."""
    names = {fd: _name(fd) for fd in map(int, os.listdir(_FDS))}  # noqa: PTH208 - see _name
    return {fd: name for fd, name in names.items() if name.startswith("socket:")}


def _name(fd: int) -> str:
    """Empty: it is closed."""
    try:
        return os.readlink(f"{_FDS}/{fd}")  # noqa: PTH115 - a recovery asks a hundred times, and paths take longer than the call
    except OSError:
        return ""


def _traffic(fd: int, name: str) -> tuple[int, int]:
    """Bytes that came and that were sent, each once."""
    with (
        suppress(OSError, struct.error),
        _borrowed(fd, name) as connection,
    ):  # no TCP, closed in between, or an older kernel
        told = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TRAFFIC.size)
        received, sent, again = _TRAFFIC.unpack(told)
        return int(received), int(sent - again)
    return 0, 0


def _unread(fd: int, name: str) -> int:
    """Bytes that have come and lie there."""
    with suppress(OSError), _borrowed(fd, name) as connection:  # a listening one has none
        return int.from_bytes(fcntl.ioctl(connection, termios.FIONREAD, bytes(4)), sys.byteorder)
    return 0


@contextmanager
def _borrowed(fd: int, name: str) -> Iterator[socket.socket]:
    """The socket of this name through a descriptor of our own, which is closed whatever happens. Raises OSError when the number is
    another file's by now: its owner closes it at any time, and the next file of any thread gets it. A copy of a locked file that
    stayed open would keep the lock for as long as this process lives."""
    copy = os.dup(fd)
    try:
        if _name(copy) != name:
            raise OSError(f"{name} is closed")
        connection = socket.socket(fileno=copy)
    except BaseException:
        os.close(copy)
        raise
    with connection:
        yield connection
