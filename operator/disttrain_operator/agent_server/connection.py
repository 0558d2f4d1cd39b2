"""One agent's WebSocket connection: the opening handshake, rate limits for incoming frames, and assignments.

There are thousands of connections, so each is only a non-blocking socket and the sans-I/O protocol of `websockets`,
without a task or buffers. asyncio's TLS transport and an HTTP framework would double the memory.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from http import HTTPStatus

from websockets.frames import Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import Protocol, Side
from websockets.server import ServerProtocol

from disttrain_contract.messages import MAX_MESSAGE_BYTES, Assignment, encode

MAX_FRAMES = 100
"""The limit on frames per second, including pings, above which the hub closes the stream. An agent sends about two."""
MAX_REPORTS = 20
"""The number of reports per second that are decoded at once.

Of any further ones, the latest is decoded shortly after.
"""
MAX_REQUEST_BYTES = 8192
"""The limit on the opening request. A token has about 1,300 characters."""
READ_BYTES = 16 * 1024
"""The size of the largest TLS record. After a smaller read, data could remain where the event loop does not see it."""
LINGER_SECONDS = 1.0
"""How long input is discarded after the last message. Closing a socket with unread input would drop that message."""

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError)
_PROTOCOL_LOGGER = logging.getLogger(f"{__name__}.protocol")
_PROTOCOL_LOGGER.setLevel(logging.WARNING)  # Its debug messages would contain tokens and secrets.


class Connection:
    """An accepted socket, with TLS or without. `on_released` is called once when the socket has been closed."""

    __slots__ = (
        "_frames",
        "_on_end",
        "_on_frame",
        "_on_released",
        "_protocol",
        "_reports",
        "_socket",
        "_window_start",
        "deferred",
        "last_assignment",
    )

    def __init__(self, sock: socket.socket, on_released: Callable[[Connection], None]) -> None:
        self.deferred: bytes | None = None
        """The latest report that exceeded the rate limit and is not decoded yet."""
        self.last_assignment: Assignment | None = None
        self._socket = sock
        self._protocol: Protocol | None = None
        """Set while the stream is open."""
        self._on_frame: Callable[[Frame], None] | None = None
        self._on_end: Callable[[str | None], None] | None = None
        self._on_released = on_released
        self._window_start = 0.0
        self._frames = self._reports = 0

    @property
    def is_open(self) -> bool:
        """Whether the connection carries the stream of an authenticated agent."""
        return self._protocol is not None

    # The opening handshake

    async def read_request(self) -> Request:
        """Complete the TLS handshake and return the HTTP request. Raises OSError if the client sends anything else."""
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        protocol = ServerProtocol(logger=_PROTOCOL_LOGGER)
        size = 0
        loop.add_reader(self._socket.fileno(), readable.set)
        try:
            while not (events := protocol.events_received()):
                await readable.wait()
                readable.clear()
                try:
                    data = self._socket.recv(READ_BYTES)
                except _WOULD_BLOCK:
                    continue
                size += len(data)
                if data and size <= MAX_REQUEST_BYTES:
                    protocol.receive_data(data)
                if not data or size > MAX_REQUEST_BYTES or protocol.handshake_exc is not None:
                    raise ConnectionError("not an HTTP request")
        finally:
            self._stop_reading()
        assert isinstance(events[0], Request)
        return events[0]

    def refuse(self, status: HTTPStatus, text: str) -> None:
        """Answer the request with an error, and close the connection."""
        self._send(ServerProtocol(logger=_PROTOCOL_LOGGER).reject(status, text).serialize())
        self._linger()

    def open(self, response: Response, on_frame: Callable[[Frame], None], on_end: Callable[[str | None], None]) -> None:
        """Send the result of `build_upgrade` and start to read frames.

        Args:
            response: The response that opens the stream.
            on_frame: Called with each frame except the closing one. Pings are answered after it has returned.
            on_end: Called once when the stream has ended, with the reason if the agent violated the protocol.
        """
        self._protocol = Protocol(Side.SERVER, max_size=MAX_MESSAGE_BYTES, logger=_PROTOCOL_LOGGER)
        self._on_frame = on_frame
        self._on_end = on_end
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._read_frames)
        self._send(response.serialize())

    # The open stream

    def count_frame(self, now: float) -> bool:
        """Count a frame and return whether it is within the rate limit."""
        if now - self._window_start >= 1.0:
            self._window_start = now
            self._frames = 0
            self._reports = 0
        self._frames += 1
        return self._frames <= MAX_FRAMES

    def count_report(self) -> bool:
        """Count a report and return whether it may be decoded now."""
        self._reports += 1
        return self._reports <= MAX_REPORTS

    def push(self, assignment: Assignment) -> None:
        """Send an assignment unless it equals the previous one."""
        if self._protocol is not None and assignment != self.last_assignment:
            self.last_assignment = assignment
            self._protocol.send_text(encode(assignment).encode())
            self._flush()

    def fail(self, code: int, reason: str) -> None:
        """Close the stream because the agent has violated the protocol."""
        if self._protocol is not None:
            self._protocol.fail(code, reason.encode("ascii", "replace").decode()[:120])
            self._close(reason)

    def abort(self) -> None:
        """Drop the connection without a closing handshake."""
        if self._socket.fileno() >= 0:
            self._stop_reading()
            self._socket.close()
            self._on_released(self)
            self._end_stream(None)

    def _read_frames(self) -> None:
        protocol = self._protocol
        data = self._receive()
        if protocol is None or not data:  # Without a protocol, the connection is lingering.
            return
        protocol.receive_data(data)
        for frame in protocol.events_received():
            if self._on_frame is not None and isinstance(frame, Frame) and frame.opcode is not Opcode.CLOSE:
                self._on_frame(frame)
        if self._protocol is not None and protocol.eof_sent:
            self._close(None if protocol.parser_exc is None else str(protocol.parser_exc))
        else:
            self._flush()

    def _receive(self) -> bytes:
        try:
            data = self._socket.recv(READ_BYTES)
        except _WOULD_BLOCK:
            return b""
        except OSError:
            data = b""
        if not data:
            self.abort()
        return data

    def _flush(self) -> None:
        if self._protocol is not None and (data := b"".join(self._protocol.data_to_send())):
            self._send(data)

    def _send(self, data: bytes) -> None:
        """Send without waiting. An agent that lets the kernel's buffer fill up is dropped, and reconnects."""
        try:
            self._socket.sendall(data)
        except OSError:
            self.abort()

    def _close(self, violation: str | None) -> None:
        protocol = self._protocol
        self._end_stream(violation)
        if protocol is not None:
            self._send(b"".join(protocol.data_to_send()))
        self._linger()

    def _end_stream(self, violation: str | None) -> None:
        on_end = self._on_end
        self._protocol = self._on_frame = self._on_end = None
        if on_end is not None:
            on_end(violation)

    def _linger(self) -> None:
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError:
            self.abort()
            return
        loop = asyncio.get_running_loop()
        loop.add_reader(self._socket.fileno(), self._read_frames)
        loop.call_later(LINGER_SECONDS, self.abort)

    def _stop_reading(self) -> None:
        if (descriptor := self._socket.fileno()) >= 0:
            asyncio.get_running_loop().remove_reader(descriptor)


def build_upgrade(request: Request) -> Response | None:
    """Return the response that opens a stream, or None if the request is not a WebSocket handshake."""
    response = ServerProtocol(logger=_PROTOCOL_LOGGER).accept(request)
    return response if response.status_code == HTTPStatus.SWITCHING_PROTOCOLS else None
