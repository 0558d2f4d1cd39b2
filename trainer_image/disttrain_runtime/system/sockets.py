"""Reads how many bytes the TCP connections of other processes have carried; see sock_diag(7).

The counters in /proc/PID/io leave out `recv`, and the counters of a network interface include all other processes.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST = 4, 20, 0x301
_INET_DIAG_INFO = 2
_STATES = 1 << 1 | 1 << 5  # ESTABLISHED and FIN_WAIT2
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2
_INODE = struct.Struct("=68xI")  # inet_diag_msg
_ATTRIBUTE = struct.Struct("=HH")  # rtattr
_BYTES = struct.Struct("=120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received of tcp_info


def list_socket_inodes(pids: Iterable[int]) -> set[int]:
    """Return the inodes of the sockets that these processes have open."""
    inodes = set()
    for pid in pids:
        with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:  # The process may have exited.
            for entry in entries:
                with suppress(OSError):
                    if (name := os.readlink(entry)).startswith("socket:["):  # noqa: PTH115 - It is not a path.
                        inodes.add(int(name.removeprefix("socket:[")[:-1]))
    return inodes


def read_connection_bytes() -> dict[int, int]:
    """Map the inode of each connection to its bytes in both directions. It is empty if the kernel does not tell."""
    counters = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError, struct.error):
            for message in _list_connections(family):
                for kind, value in _split(message[_INODE.size :], _ATTRIBUTE):
                    if kind == _INET_DIAG_INFO:
                        counters[_INODE.unpack_from(message)[0]] = sum(_BYTES.unpack_from(value))
    return counters


def _list_connections(family: int) -> Iterator[bytes]:
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + request)
        while data := kernel.recv(64 * 1024):
            for kind, message in _split(data, _HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # The end of the list, or an error.
                    return
                yield message


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each record. Records are aligned to four bytes."""
    offset = 0
    while offset < len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (max(length, header.size) + 3) & ~3
