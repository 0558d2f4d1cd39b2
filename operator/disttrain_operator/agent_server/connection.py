"""One agent's WebSocket connection: rate limits for incoming frames, and delivery of the latest assignment."""

from __future__ import annotations

import asyncio

from aiohttp import web

from disttrain_contract.messages import Assignment, encode

MAX_FRAMES = 100
"""The limit on frames per second, including pings, above which the hub closes the stream. An agent sends about two."""
MAX_REPORTS = 20
"""The number of reports per second that are decoded at once.

Of any further ones, the latest is decoded shortly after.
"""


class Connection:
    """The state of one open stream. There can be thousands, so it has a task only while it is sending."""

    __slots__ = (
        "_frames",
        "_outgoing",
        "_reports",
        "_sending",
        "_socket",
        "_transport",
        "_window_start",
        "deferred",
        "last_assignment",
        "last_seen",
    )

    def __init__(self, socket: web.WebSocketResponse, transport: asyncio.Transport | None, now: float) -> None:
        self.last_seen = now
        """The time of the last frame."""
        self.deferred: str | None = None
        """The latest report that exceeded the rate limit and is not decoded yet."""
        self.last_assignment: Assignment | None = None
        self._socket = socket
        self._transport = transport
        self._window_start = now
        self._frames = self._reports = 0
        self._outgoing: str | None = None
        self._sending: asyncio.Task[None] | None = None

    def count_frame(self, now: float) -> bool:
        """Count a frame and return whether it is within the rate limit."""
        self.last_seen = now
        if now - self._window_start >= 1.0:
            self._window_start, self._frames, self._reports = now, 0, 0
        self._frames += 1
        return self._frames <= MAX_FRAMES

    def count_report(self) -> bool:
        """Count a report and return whether it may be decoded now."""
        self._reports += 1
        return self._reports <= MAX_REPORTS

    def push(self, assignment: Assignment) -> None:
        """Send an assignment unless it equals the previous one.

        A slow reader blocks no sender and gets only the latest.
        """
        if assignment == self.last_assignment:
            return
        self.last_assignment = assignment
        self._outgoing = encode(assignment)
        if self._sending is None:
            self._sending = asyncio.get_running_loop().create_task(self._send())

    def abort(self) -> None:
        """Drop the connection without a closing handshake."""
        if self._transport is not None:
            self._transport.abort()
        if self._sending is not None:
            self._sending.cancel()

    async def _send(self) -> None:
        try:
            while self._outgoing is not None:
                text, self._outgoing = self._outgoing, None
                await self._socket.send_str(text)
        except (ConnectionError, RuntimeError):
            pass  # The hub's read loop detects the closed connection.
        finally:
            self._sending = None
