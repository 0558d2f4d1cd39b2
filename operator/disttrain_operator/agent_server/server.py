"""The listening end: TLS, one path, and little memory for each of thousands of connections."""

from __future__ import annotations

import asyncio
import ssl
from asyncio.sslproto import SSLProtocol
from collections import Counter
from contextlib import suppress

from aiohttp import web
from typing_extensions import override

from disttrain_contract.names import STREAM_PATH
from disttrain_operator.agent_server.hub import AgentHub

FIRST_REQUEST_SECONDS = 10
"""For a TLS handshake, and again for the request after it: who connects and says nothing is shown out."""
LONGEST_HEADER = 4096
"""A token has about 1,300 characters. Who has none yet must not fill the memory."""
MOST_FROM_ONE = 512
"""Connections of one address, which all pods of a node may share: each costs memory before it has said who it is."""
BACKLOG = 1024
"""Agents that knock in the same instant; the kernel's own limit may be lower."""


class _Guest(SSLProtocol):
    """A TLS connection that takes little memory, and of which one address may have MOST_FROM_ONE."""

    max_size = 4 * 1024
    """asyncio's own read buffer has 256 KiB: 292 KiB a connection were measured with it, 41 KiB with this one. A report has about 1 KB; a longer
    one takes several reads."""
    door: Counter[str] = Counter()
    """Connections by the address that they come from."""
    _peer = ""

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._peer = str((transport.get_extra_info("peername") or ("",))[0])
        self.door[self._peer] += 1
        super().connection_made(transport)
        if self.door[self._peer] > MOST_FROM_ONE and isinstance(transport, asyncio.Transport):
            transport.abort()

    @override
    def connection_lost(self, exc: BaseException | None) -> None:
        self.door[self._peer] -= 1
        if not self.door[self._peer]:
            del self.door[self._peer]
        super().connection_lost(exc)


class AgentServer:
    """Serves a hub."""

    def __init__(self, hub: AgentHub, tls: ssl.SSLContext | None) -> None:
        self._hub = hub
        self._tls = tls
        application = web.Application()
        application.router.add_get(STREAM_PATH, hub.handle)
        self._runner = web.AppRunner(
            application, access_log=None, keepalive_timeout=FIRST_REQUEST_SECONDS, shutdown_timeout=1.0,
            max_headers=24, max_field_size=LONGEST_HEADER,
        )  # fmt: skip
        self._listener: asyncio.Server | None = None
        self._sweeper: asyncio.Task[None] | None = None

    async def start(self, host: str, port: int) -> int:
        """Listen; the port, which is a free one for 0."""
        await self._runner.setup()
        loop = asyncio.get_running_loop()
        self._listener = await loop.create_server(self._protocol, host, port, backlog=BACKLOG)
        self._sweeper = loop.create_task(self._hub.run(), name="streams")
        bound: int = self._listener.sockets[0].getsockname()[1]
        return bound

    @property
    def sweeper(self) -> asyncio.Task[None]:
        """Ends only by a defect: nobody would hear of silent agents any more."""
        assert self._sweeper is not None, "start first"
        return self._sweeper

    async def stop(self) -> None:
        """End all streams; the agents dial again, somewhere."""
        if self._listener is not None:
            self._listener.close()
        if self._sweeper is not None:
            self._sweeper.cancel()
            with suppress(asyncio.CancelledError):
                await self._sweeper
        self._hub.drop_all()
        await self._runner.cleanup()

    def _protocol(self) -> asyncio.BaseProtocol:
        """What `create_server(ssl=…)` would make, but with our buffers."""
        server = self._runner.server
        if server is None:
            raise RuntimeError("start() first")
        if self._tls is None:
            return server()
        return _Guest(
            asyncio.get_running_loop(),
            server(),
            self._tls,
            None,  # type: ignore[arg-type]  # nobody waits for the handshake
            server_side=True,
            ssl_handshake_timeout=FIRST_REQUEST_SECONDS,
            ssl_shutdown_timeout=1,
        )
