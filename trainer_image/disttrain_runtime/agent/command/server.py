"""The socket on which the processes of a job's command reach the agent.

It uses plain non-blocking sockets instead of asyncio's streams, so that `poll` can read the data that a process has
sent before the agent judges that process's exit.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from disttrain_runtime.agent.reporting.output import MAX_BACKLOG_BYTES
from disttrain_runtime.instrumentation.launch import protocol

_CREDENTIALS = struct.Struct("3i")
_MAX_MESSAGE_BYTES = 16 * 1024 * 1024
"""Larger than any environment that the kernel accepts."""


class Connection:
    """One process's connection. Runs on the event loop."""

    def __init__(self, sock: socket.socket, on_message: Callable[[Connection, protocol.Message], None]) -> None:
        self.on_end: Callable[[], None] = lambda: None
        """Called when the process has exited or, as a launcher, has received SIGTERM."""
        self.on_drained: Callable[[], None] = lambda: None
        """Called when everything has been sent."""
        self.is_reading = True
        self._socket = sock
        self._on_message = on_message
        self._loop = asyncio.get_running_loop()
        self._received = b""
        self._unsent = bytearray()
        self._is_closing = False
        sock.setblocking(False)
        self._loop.add_reader(sock, self.read)

    @property
    def is_full(self) -> bool:
        """Whether the process is so far behind that no more output should be read for it."""
        return len(self._unsent) > MAX_BACKLOG_BYTES

    def read(self) -> None:
        """Read the available bytes, and pass on a complete message."""
        if not self.is_reading:
            return
        try:
            data = self._socket.recv(1024 * 1024)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        line, newline, rest = (self._received + data).partition(b"\n")
        self._received = rest if newline else line
        if not data or len(line) > _MAX_MESSAGE_BYTES:
            self.close()
            self.on_end()
        elif newline:
            try:
                message = protocol.decode(line)
            except ValueError:
                self.close()
                return
            self._on_message(self, message)

    def send(self, message: protocol.Message) -> None:
        """Queue a message without blocking."""
        if not self._is_closing:
            self._unsent += protocol.encode(message)
            self._write()

    def close(self, last: protocol.Message | None = None) -> None:
        """Stop reading, and close the connection once the queued messages and `last` are sent."""
        if self._is_closing:
            return
        self._unsent += protocol.encode(last) if last is not None else b""
        self._is_closing = True
        self.is_reading = False
        self._loop.remove_reader(self._socket)
        self._write()

    def _write(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent) if self._unsent else 0]
        except BlockingIOError:
            pass
        except OSError:
            self._unsent.clear()
        if self._unsent:
            self._loop.add_writer(self._socket, self._write)
            return
        if self._loop.remove_writer(self._socket):
            self.on_drained()
        if self._is_closing:
            self._socket.close()


class CommandServer:
    """Accepts connections from processes of the same user in the same pod. Runs on the event loop."""

    def __init__(self, on_message: Callable[[Connection, protocol.Message], None]) -> None:
        self.name = f"disttrain-{os.urandom(12).hex()}"
        """The address in the abstract namespace, which needs no writable directory and which no script can delete."""
        self._on_message = on_message
        self._connections: list[Connection] = []
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind("\0" + self.name)
        self._socket.listen(socket.SOMAXCONN)
        self._socket.setblocking(False)
        asyncio.get_running_loop().add_reader(self._socket, self.poll)

    def poll(self) -> None:
        """Accept the waiting connections and pass on the messages that have arrived, in the order of connection."""
        with suppress(OSError):
            while True:
                sock, _ = self._socket.accept()
                pid, uid, _ = _CREDENTIALS.unpack(
                    sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                )
                if pid and uid in (os.geteuid(), 0):  # A process outside this PID namespace has the PID 0.
                    self._connections.append(Connection(sock, self._on_message))
                else:
                    sock.close()
        self._connections = [connection for connection in self._connections if connection.is_reading]
        for connection in list(self._connections):
            connection.read()
