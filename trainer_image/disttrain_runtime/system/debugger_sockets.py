"""Creates and finds the Unix sockets on which debuggers wait.

They are in the abstract namespace, which needs no writable directory. Every process of the network namespace can see
and reach such a socket, so a debugger is found only through its own process, and accepts only its own user.
"""

from __future__ import annotations

import os
import re
import socket
import struct
from collections.abc import Iterable
from pathlib import Path

from disttrain_contract.inspection import Debugger
from disttrain_runtime.system.sockets import list_socket_inodes

_PREFIX = "disttrain-debugger"
_ENTRY = re.compile(rf" (?P<inode>\d+) @(?P<address>{_PREFIX}-(?P<rank>\d+)-[0-9a-f]+)$", re.MULTILINE)
"""The end of a line in /proc/net/unix."""
_CREDENTIALS = struct.Struct("3i")


def listen_for_debugger(rank: int) -> socket.socket:
    """Return a new listening socket for a debugger of this rank."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"\0{_PREFIX}-{rank}-{os.urandom(12).hex()}")
    listener.listen()
    return listener


def accept_own_user(listener: socket.socket) -> socket.socket | None:
    """Accept a connection, and return it if it comes from this user or root in this PID namespace."""
    connection, _ = listener.accept()
    pid, uid, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    if pid and uid in (os.geteuid(), 0):  # A process outside this PID namespace has the PID 0.
        return connection
    connection.close()
    return None


def find_debuggers(pids: Iterable[int]) -> tuple[Debugger, ...]:
    """Return the debuggers that wait in these processes."""
    try:
        entries = list(_ENTRY.finditer(Path("/proc/net/unix").read_text(errors="replace")))
    except OSError:
        return ()
    if not entries:
        return ()
    inodes = list_socket_inodes(pids)
    own = (Debugger(rank=int(e["rank"]), address=e["address"]) for e in entries if int(e["inode"]) in inodes)
    return tuple(dict.fromkeys(own))
