"""One agent's WebSocket connection, with the limits that `websockets` does not have.

`websockets` does the handshake, the framing and the closing. This subclass of its connection counts a socket before
the TLS handshake, bounds the opening request, and passes every frame to the hub, because a ping renews a lease too.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, Protocol, override

from websockets.asyncio.server import ServerConnection, broadcast
from websockets.frames import Frame, Opcode
from websockets.protocol import Event, State

from disttrain_contract.agent_protocol import Assignment, encode

MAX_FRAMES = 100
"""The limit on frames per second, including pings, above which the hub closes the stream. An agent sends about two."""
MAX_REPORTS = 20
"""The number of reports per second that are decoded at once.

Of any further ones, the latest is decoded shortly after.
"""
MAX_REQUEST_BYTES = 8192
"""The limit on the opening request. A token has about 1,300 characters."""


class Admission(Protocol):
    """Counts the sockets of a server."""

    def admit(self, connection: Connection, address: str) -> bool:
        """Count a new socket, or return False if it is over a limit."""

    def release(self, connection: Connection) -> None:
        """Stop counting a socket that has been closed. Further calls have no effect."""


class _EarlyData(asyncio.Protocol):
    """Keeps what arrives with the end of the TLS handshake, which asyncio delivers before `start_tls` returns."""

    def __init__(self) -> None:
        self.data = b""

    @override
    def data_received(self, data: bytes) -> None:
        self.data += data


class Connection(ServerConnection):
    """An accepted socket, with TLS or without. The other arguments are those of `ServerConnection`."""

    def __init__(self, admission: Admission, tls: ssl.SSLContext | None, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.deferred: bytes | None = None
        """The latest report that exceeded the rate limit and is not decoded yet."""
        self._admission = admission
        self._tls = tls
        self._socket: asyncio.Transport | None = None
        """The transport below TLS."""
        self._handshake: asyncio.Task[None] | None = None
        self._request_bytes = 0
        self._last_assignment: Assignment | None = None
        self._on_frame: Callable[[Frame], None] | None = None
        self._on_end: Callable[[str | None], None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._window_start = 0.0
        self._frames = self._reports = 0

    @property
    def is_dropped(self) -> bool:
        """Whether the socket has been closed."""
        return self._socket is not None and self._socket.is_closing()

    # The hub's side

    def listen(self, on_frame: Callable[[Frame], None], on_end: Callable[[str | None], None]) -> None:
        """Pass the frames of the open stream to the hub.

        Args:
            on_frame: Called with each frame except the closing one.
            on_end: Called once when the stream has ended, with the reason if the agent violated the protocol.
        """
        self._on_frame = on_frame
        self._on_end = on_end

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
        if assignment != self._last_assignment:
            self._last_assignment = assignment
            broadcast([self], encode(assignment))  # Unlike `send`, this never waits for the agent.

    def fail(self, code: int, reason: str) -> None:
        """Close the stream because the agent has violated the protocol."""
        self._end_stream(reason)
        self._closing = asyncio.create_task(self.close(code, reason.encode("ascii", "replace").decode()[:120]))

    def abort(self) -> None:
        """Drop the connection without a closing handshake."""
        assert self._socket is not None
        self._socket.abort()
        self._end_stream(None)

    def _end_stream(self, violation: str | None) -> None:
        on_end = self._on_end
        self._on_frame = self._on_end = None
        if on_end is not None:
            on_end(violation)

    # The transport's side

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._socket = transport
        peer = transport.get_extra_info("peername")
        if peer is None or not self._admission.admit(self, peer[0]):
            transport.set_protocol(asyncio.Protocol())
            transport.abort()
        elif self._tls is None:
            super().connection_made(transport)
        else:
            # If asyncio's server did the handshake itself, a client that never finishes it would not be counted. The
            # task starts at once, so that TLS has taken over the socket before the first read.
            self._handshake = asyncio.create_task(self._start_tls(transport, self._tls), eager_start=True)

    async def _start_tls(self, socket: asyncio.Transport, context: ssl.SSLContext) -> None:
        early = _EarlyData()
        try:
            transport = await self.loop.start_tls(socket, early, context, server_side=True)
        except OSError:  # This includes ssl.SSLError.
            transport = None
        if transport is None or transport.is_closing():
            socket.abort()
            self._admission.release(self)
            return
        transport.set_protocol(self)
        super().connection_made(transport)
        if early.data:
            self.data_received(early.data)

    @override
    def data_received(self, data: bytes) -> None:
        if self.protocol.state is State.CONNECTING:  # This includes the review, during which frames would be parsed.
            self._request_bytes += len(data)
            if self._request_bytes > MAX_REQUEST_BYTES:
                self.abort()
                return
        super().data_received(data)
        if self._on_end is not None and self.protocol.close_expected():
            error = self.protocol.parser_exc
            self._end_stream(None if error is None else str(error))
            self.loop.call_later(self.close_timeout or 0, self.abort)

    @override
    def process_event(self, event: Event) -> None:
        if not isinstance(event, Frame):
            super().process_event(event)
        elif self._on_frame is not None and event.opcode is not Opcode.CLOSE:
            self._on_frame(event)

    @override
    def pause_writing(self) -> None:
        # An agent that does not read would make the buffer grow. It gets its current assignment when it reconnects.
        super().pause_writing()
        self.abort()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._end_stream(None)
        self._admission.release(self)
