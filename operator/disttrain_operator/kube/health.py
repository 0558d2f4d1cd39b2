"""/healthz, /readyz and /metrics. A probe fails with a sentence that says what is wrong."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping

from aiohttp import web

from disttrain_operator.kube.metrics import Metrics

EXPOSITION = "text/plain; version=0.0.4; charset=utf-8"
FRESH_SECONDS = 1.0
"""Metrics are made anew once in so long at most: whoever reaches the port may ask, and the lease is renewed on the same loop."""

Check = Callable[[], str | None]
"""A sentence when something is wrong."""


class HealthServer:
    """Plain HTTP, for the kubelet and Prometheus."""

    def __init__(self, metrics: Metrics, live: Mapping[str, Check], ready: Mapping[str, Check]) -> None:
        self._made, self._text = -math.inf, b""

        async def healthz(request: web.Request) -> web.Response:
            return _answer(live)

        async def readyz(request: web.Request) -> web.Response:
            return _answer(ready)

        async def scrape(request: web.Request) -> web.Response:
            if (now := time.monotonic()) - self._made >= FRESH_SECONDS:
                self._made, self._text = now, metrics.text()
            return _last(web.Response(body=self._text, headers={"Content-Type": EXPOSITION}))

        application = web.Application()
        application.router.add_get("/healthz", healthz)
        application.router.add_get("/readyz", readyz)
        application.router.add_get("/metrics", scrape)
        self._runner = web.AppRunner(  # anybody may ask: a request that never ends must cost little, and not for long
            application, access_log=None, shutdown_timeout=1.0, keepalive_timeout=10.0,
            max_headers=32, max_field_size=1024, max_line_size=1024,
        )  # fmt: skip

    async def start(self, host: str | None, port: int) -> int:
        """Listen; the port, which is a free one for 0."""
        await self._runner.setup()
        site = web.TCPSite(self._runner, host, port)
        await site.start()
        bound: int = self._runner.addresses[0][1]
        return bound

    async def stop(self) -> None:
        """Close."""
        await self._runner.cleanup()


def _answer(checks: Mapping[str, Check]) -> web.Response:
    problems = [f"{name}: {problem}" for name, check in checks.items() if (problem := check()) is not None]
    status = 503 if problems else 200
    return _last(web.Response(text="\n".join(problems) + "\n" if problems else "ok\n", status=status))


def _last(response: web.Response) -> web.Response:
    """Of its connection: who asks much and reads nothing would keep all answers in memory."""
    response.force_close()
    return response
