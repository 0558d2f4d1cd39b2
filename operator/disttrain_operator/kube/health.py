"""The HTTP server for /healthz, /readyz and /metrics. The body of a failed probe explains the problem."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping

from aiohttp import web

from disttrain_operator.kube.metrics import Metrics

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
METRICS_CACHE_SECONDS = 1.0
"""How long rendered metrics are reused. Scrapes are unauthenticated and share the event loop with lease renewal."""

Check = Callable[[], str | None]
"""Returns an error message, or None if the component is healthy."""


class HealthServer:
    """Serves the kubelet's probes and the Prometheus metrics over plain HTTP."""

    def __init__(self, metrics: Metrics, live: Mapping[str, Check], ready: Mapping[str, Check]) -> None:
        self._rendered_at = -math.inf
        self._text = b""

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
        site = web.TCPSite(self._runner, host, port)
        await site.start()
        bound: int = self._runner.addresses[0][1]
        return bound

    async def stop(self) -> None:
        """Stop listening and close all connections."""
        await self._runner.cleanup()


def _run_checks(checks: Mapping[str, Check]) -> web.Response:
    problems = [f"{name}: {problem}" for name, check in checks.items() if (problem := check()) is not None]
    status = 503 if problems else 200
    return _close_after(web.Response(text="\n".join(problems) + "\n" if problems else "ok\n", status=status))


def _close_after(response: web.Response) -> web.Response:
    """Close the connection after this response. A client that pipelines without reading would fill the memory."""
    response.force_close()
    return response
