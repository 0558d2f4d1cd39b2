"""The `websockets` server in front of `AgentHub`.

The port is reachable before authentication, so timeouts and limits bound the resources that an unauthenticated client
can consume.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from functools import partial
from http import HTTPStatus
from typing import Any, cast

from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.http11 import Request, Response

from disttrain_contract.messages import MAX_MESSAGE_BYTES
from disttrain_contract.names import STREAM_PATH
from disttrain_contract.pending import PendingConnections
from disttrain_operator.agent_server.authentication import PodIdentity
from disttrain_operator.agent_server.connection import Connection
from disttrain_operator.agent_server.hub import AgentHub, Refusal

FIRST_REQUEST_SECONDS = 10
"""The timeout for the TLS handshake and the request that follows it."""
CLOSE_SECONDS = 1.0
"""How long an agent has to answer a closing frame."""
MAX_CONNECTIONS_PER_ADDRESS = 512
"""The limit on connections from one IP address. All pods of a node may share an address."""
MAX_PENDING = 4096
"""The limit on all connections that have not authenticated. Thousands of agents connect to a new leader at once."""
BACKLOG = 1024
"""The listen backlog. The kernel's limit may be lower."""

_PROTOCOL_LOGGER = logging.getLogger(f"{__name__}.protocol")
_PROTOCOL_LOGGER.setLevel(logging.WARNING)  # Its debug messages would contain tokens and secrets.


class AgentServer:
    """Serves the stream endpoint of a hub. `tls` is None only in tests and local runs."""

    def __init__(self, hub: AgentHub, tls: ssl.SSLContext | None) -> None:
        self._hub = hub
        self._tls = tls
        self._addresses: dict[Connection, str] = {}
        self._connections_by_address: Counter[str] = Counter()
        self._pending = PendingConnections(MAX_PENDING, self._drop)
        self._request_timers: dict[Connection, asyncio.TimerHandle] = {}
        self._reviews: dict[Connection, asyncio.Task[Any]] = {}
        self._identities: dict[Connection, PodIdentity] = {}
        """The pods of the connections that have been authorized, until their streams are open."""
        self._server: Server | None = None
        self._task: asyncio.Task[None] | None = None

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the bound port. Port 0 selects a free one, and an empty host all addresses."""
        if not host and socket.has_dualstack_ipv6():
            listener = socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True)
        else:
            listener = socket.create_server((host, port))
        await self.serve(listener)
        bound: int = listener.getsockname()[1]
        return bound

    async def serve(self, listener: socket.socket) -> None:
        """Start serving on a bound socket, which `stop` closes."""
        self._server = await serve(
            self._run_stream,
            sock=listener,
            backlog=BACKLOG,
            create_connection=cast(Any, partial(Connection, self, self._tls)),
            process_response=self._authorize,
            open_timeout=None,  # The request and the review have their own limits.
            close_timeout=CLOSE_SECONDS,
            ping_interval=None,  # The agents send the pings.
            compression=None,
            max_size=MAX_MESSAGE_BYTES,
            write_limit=4 * MAX_MESSAGE_BYTES,
            server_header=None,
            logger=_PROTOCOL_LOGGER,
        )
        self._task = asyncio.create_task(self._hub.run(), name="streams")

    @property
    def sweeper(self) -> asyncio.Task[None]:
        """The task that runs `AgentHub.run`. If it ends, the operator must exit."""
        assert self._task is not None, "start first"
        return self._task

    async def stop(self) -> None:
        """Stop listening and close all streams. The agents then reconnect to the next leader."""
        server, self._server = self._server, None
        if server is None:
            return
        server.close()
        self.sweeper.cancel()
        self._hub.drop_all()
        for connection in list(self._addresses):
            self._drop(connection)
        await asyncio.gather(self.sweeper, server.wait_closed(), return_exceptions=True)

    def admit(self, connection: Connection, address: str) -> bool:
        """Count a new socket, or return False if its address has too many."""
        if self._server is None or self._connections_by_address[address] >= MAX_CONNECTIONS_PER_ADDRESS:
            return False
        self._addresses[connection] = address
        self._connections_by_address[address] += 1
        self._request_timers[connection] = connection.loop.call_later(FIRST_REQUEST_SECONDS, connection.abort)
        self._pending.add(connection, address, connection.loop.time())
        return True

    def release(self, connection: Connection) -> None:
        """Stop counting a closed socket. It counts until its review ends, or clients could queue any number of them."""
        if connection in self._reviews or (address := self._addresses.pop(connection, None)) is None:
            return
        self._cancel_request_timer(connection)
        self._pending.discard(connection)
        self._identities.pop(connection, None)
        self._connections_by_address[address] -= 1
        if not self._connections_by_address[address]:
            del self._connections_by_address[address]

    def _cancel_request_timer(self, connection: Connection) -> None:
        if (timer := self._request_timers.pop(connection, None)) is not None:
            timer.cancel()

    def _drop(self, connection: Connection) -> None:
        if (review := self._reviews.get(connection)) is not None:
            review.cancel()
        connection.abort()

    async def _authorize(self, connection: ServerConnection, request: Request, upgrade: Response) -> Response:
        """Return the response that opens the stream, or a refusal."""
        assert isinstance(connection, Connection)
        if request.path != STREAM_PATH:
            return connection.respond(HTTPStatus.NOT_FOUND, f"the only path is {STREAM_PATH}")
        if upgrade.status_code != HTTPStatus.SWITCHING_PROTOCOLS or connection not in self._addresses:
            return connection.respond(HTTPStatus.BAD_REQUEST, "not a WebSocket handshake")
        self._cancel_request_timer(connection)
        self._reviews[connection] = cast(asyncio.Task[Any], asyncio.current_task())
        try:
            self._identities[connection] = await self._hub.authorize(_get_bearer_token(request))
        except Refusal as refusal:
            return connection.respond(refusal.status, str(refusal))
        finally:
            del self._reviews[connection]
            if connection.is_dropped:
                self.release(connection)
        return upgrade

    async def _run_stream(self, connection: ServerConnection) -> None:
        assert isinstance(connection, Connection)
        if (identity := self._identities.pop(connection, None)) is not None:
            self._pending.discard(connection)
            self._hub.open_stream(identity, connection)
            await connection.wait_closed()


def _get_bearer_token(request: Request) -> str:
    return next(iter(request.headers.get_all("Authorization")), "").removeprefix("Bearer ").strip()
