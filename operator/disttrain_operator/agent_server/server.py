"""The TLS server in front of `AgentHub`.

The port is reachable before authentication, so timeouts and limits bound the resources that an unauthenticated client
can consume.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from http import HTTPStatus

from disttrain_contract.names import STREAM_PATH
from disttrain_contract.pending import PendingConnections
from disttrain_operator.agent_server.connection import Connection
from disttrain_operator.agent_server.hub import AgentHub

logger = logging.getLogger(__name__)

FIRST_REQUEST_SECONDS = 10
"""The timeout for the TLS handshake and the request that follows it."""
MAX_CONNECTIONS_PER_ADDRESS = 512
"""The limit on connections from one IP address. All pods of a node may share an address."""
MAX_PENDING = 4096
"""The limit on all connections that have not authenticated. Thousands of agents connect to a new leader at once."""
BACKLOG = 1024
"""The listen backlog. The kernel's limit may be lower."""
ACCEPT_RETRY_SECONDS = 0.5


class AgentServer:
    """Serves the stream endpoint of a hub. `tls` is None only in tests and local runs."""

    def __init__(self, hub: AgentHub, tls: ssl.SSLContext | None) -> None:
        self._hub = hub
        self._tls = tls
        self._addresses: dict[Connection, str] = {}
        self._connections_by_address: Counter[str] = Counter()
        self._pending = PendingConnections(MAX_PENDING, self._drop)
        self._handshakes: dict[Connection, asyncio.Task[None]] = {}
        self._listener: socket.socket | None = None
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
        listener.setblocking(False)
        listener.listen(BACKLOG)
        self._listener = listener
        self._task = asyncio.create_task(self._run(listener), name="streams")

    @property
    def sweeper(self) -> asyncio.Task[None]:
        """The task that accepts agents and runs `AgentHub.run`. If it ends, the operator must exit."""
        assert self._task is not None, "start first"
        return self._task

    async def stop(self) -> None:
        """Stop listening and close all streams. The agents then reconnect to the next leader."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if self._listener is not None:
            self._listener.close()
        self._hub.drop_all()
        for connection in list(self._addresses):
            connection.abort()

    async def _run(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        acceptable = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._hub.run())
            while True:
                loop.add_reader(listener.fileno(), acceptable.set)
                try:
                    await acceptable.wait()
                finally:
                    loop.remove_reader(listener.fileno())
                acceptable.clear()
                try:
                    for _ in range(BACKLOG):
                        if (connection := self._accept(listener)) is not None:
                            self._handshakes[connection] = tasks.create_task(self._open_stream(connection))
                            self._pending.add(connection, self._addresses[connection], loop.time())
                except BlockingIOError:
                    pass
                except OSError as error:  # For example, no file descriptor is left.
                    logger.warning("cannot accept a connection: %s", error)
                    await asyncio.sleep(ACCEPT_RETRY_SECONDS)

    def _accept(self, listener: socket.socket) -> Connection | None:
        """Return the next connection, or None if it is over the limit or already closed."""
        sock, (address, *_) = listener.accept()
        try:
            if self._connections_by_address[address] >= MAX_CONNECTIONS_PER_ADDRESS:
                raise ConnectionRefusedError
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._tls is not None:
                sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        except OSError:
            sock.close()
            return None
        connection = Connection(sock, self._forget)
        self._addresses[connection] = address
        self._connections_by_address[address] += 1
        return connection

    def _drop(self, connection: Connection) -> None:
        self._handshakes[connection].cancel()
        connection.abort()

    def _end_handshake(self, connection: Connection) -> None:
        self._pending.discard(connection)
        self._handshakes.pop(connection, None)

    def _forget(self, connection: Connection) -> None:
        self._end_handshake(connection)
        address = self._addresses.pop(connection)
        self._connections_by_address[address] -= 1
        if not self._connections_by_address[address]:
            del self._connections_by_address[address]

    async def _open_stream(self, connection: Connection) -> None:
        try:
            async with asyncio.timeout(FIRST_REQUEST_SECONDS):
                request = await connection.read_request()
            if request.path == STREAM_PATH:
                await self._hub.handle(connection, request)
                if connection.is_open:
                    self._end_handshake(connection)
            else:
                connection.refuse(HTTPStatus.NOT_FOUND, f"the only path is {STREAM_PATH}")
        except OSError:  # This includes timeouts and TLS errors.
            connection.abort()
        except Exception:  # A bug that affects one client must not stop the server.
            logger.exception("cannot open a stream")
            connection.abort()
