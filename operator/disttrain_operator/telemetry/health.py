"""The HTTP server for /healthz, /readyz and /metrics. The body of a failed probe explains the problem."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from typing import cast, override

from aiohttp import web

from disttrain_contract.pending import PendingConnections
from disttrain_operator.telemetry.metrics import Metrics

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
METRICS_CACHE_SECONDS = 1.0
"""How long rendered metrics are reused. Scrapes are unauthenticated and share the event loop with lease renewal."""
MAX_CONNECTIONS = 128
CONNECTION_SECONDS = 30.0
"""The limits on connections, each of which serves one request. Agents need the process's descriptors too."""

Check = Callable[[], str | None]
"""Returns an error message, or None if the component is healthy."""


class _AcceptProtocol(asyncio.Protocol):
    """Passes on the transport of a new connection. aiohttp has no hook before the first request."""

    def __init__(self, accept: Callable[[asyncio.Transport], None]) -> None:
        self._accept = accept

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._accept(cast("asyncio.Transport", transport))


class HealthServer:
    """Serves the kubelet's probes and the Prometheus metrics over plain HTTP."""

    def __init__(self, metrics: Metrics, live: Mapping[str, Check], ready: Mapping[str, Check]) -> None:
        self._rendered_at = -math.inf
        self._text = b""
        self._server: asyncio.Server | None = None
        self._pending = PendingConnections(MAX_CONNECTIONS, self._abort)
        self._timeouts: dict[asyncio.Transport, asyncio.TimerHandle] = {}

        async def healthz(request: web.Request) -> web.Response:
            return _run_checks(live)

        async def readyz(request: web.Request) -> web.Response:
            return _run_checks(ready)

        async def scrape(request: web.Request) -> web.Response:
            if time.monotonic() - self._rendered_at >= METRICS_CACHE_SECONDS:
                self._text = metrics.text()
                self._rendered_at = time.monotonic()  # Taken afterwards, so that even slow renderings leave a pause.
            return _close_after(web.Response(body=self._text, headers={"Content-Type": METRICS_CONTENT_TYPE}))

        application = web.Application()
        application.router.add_get("/healthz", healthz)
        application.router.add_get("/readyz", readyz)
        application.router.add_get("/metrics", scrape)
        # Clients are unauthenticated, so an endless request must use little memory and time.
        self._runner = web.AppRunner(
            application, access_log=None, shutdown_timeout=1.0, keepalive_timeout=10.0,
            max_headers=32, max_field_size=1024, max_line_size=1024,
        )  # fmt: skip

    async def start(self, host: str | None, port: int) -> int:
        """Start listening and return the bound port. Port 0 selects a free one."""
        await self._runner.setup()
        self._server = await asyncio.get_running_loop().create_server(lambda: _AcceptProtocol(self._accept), host, port)
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    async def stop(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
        await self._runner.cleanup()
        self._pending.close_older(math.inf)

    def _accept(self, transport: asyncio.Transport) -> None:
        assert self._runner.server is not None
        handler = self._runner.server()
        transport.set_protocol(handler)
        handler.connection_made(transport)
        loop = asyncio.get_running_loop()
        self._timeouts[transport] = loop.call_later(CONNECTION_SECONDS, self._pending.close, transport)
        host, *_ = transport.get_extra_info("peername") or ("",)
        self._pending.add(transport, host, loop.time())

    def _abort(self, transport: asyncio.Transport) -> None:
        self._timeouts.pop(transport).cancel()
        if not transport.is_closing() or transport.get_write_buffer_size():
            transport.abort()


def _run_checks(checks: Mapping[str, Check]) -> web.Response:
    problems = [f"{name}: {problem}" for name, check in checks.items() if (problem := check()) is not None]
    status = 503 if problems else 200
    return _close_after(web.Response(text="\n".join(problems) + "\n" if problems else "ok\n", status=status))


def _close_after(response: web.Response) -> web.Response:
    """Close the connection after this response. A client that pipelines without reading would fill the memory."""
    response.force_close()
    return response
