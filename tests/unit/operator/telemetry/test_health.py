"""Tests the health server, including with a blocked event loop."""

from __future__ import annotations

import asyncio
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import pytest

from disttrain_operator.kube import leader
from disttrain_operator.kube.kinds import LEASES
from disttrain_operator.telemetry.health import HealthServer
from disttrain_operator.telemetry.metrics import Metrics
from support.fakes.kube import FakeKube


async def test_failed_probe_explains_problem() -> None:
    problem: str | None = None
    server = HealthServer(Metrics(), live={"queue": lambda: problem, "lease": lambda: None}, ready={})
    port = await server.start("127.0.0.1", 0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        async with session.get("/healthz") as response:
            assert (response.status, await response.text()) == (200, "ok\n")
        problem = "a job has waited for 301 s"
        async with session.get("/healthz") as response:
            assert (response.status, await response.text()) == (503, "queue: a job has waited for 301 s\n")
        async with session.get("/readyz") as response:
            assert response.status == 200
        async with session.get("/metrics") as response:
            assert "disttrain_workqueue_depth" in await response.text()
    await server.stop()


async def test_oversized_request_is_rejected() -> None:
    server = HealthServer(Metrics(), live={}, ready={})
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /healthz HTTP/1.1\r\n" + b"".join(b"x%d: " % n + b"y" * 8000 + b"\r\n" for n in range(100)))
    async with asyncio.timeout(10):
        assert b" 400 " in await reader.readline()
    writer.close()
    await server.stop()


async def test_blocked_event_loop_fails_probe_and_loses_leadership(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The loop is blocked by a real sleep, and the probe comes from another thread."""
    monkeypatch.setattr(leader, "RENEW_DEADLINE", 0.5)
    monkeypatch.setattr(leader, "RETRY_SECONDS", 0.05)
    kube = FakeKube()
    leading = leader.Leader(kube, namespace="team", name="lease", identity="a")
    server = HealthServer(Metrics(), live={"lease": leading.check_health}, ready={})
    port = await server.start("127.0.0.1", 0)
    await leading.acquire()
    renewing = asyncio.create_task(leading.keep_renewing())
    assert await asyncio.to_thread(probe, port, 5.0) == "ok\n" and leading()
    with ThreadPoolExecutor(1) as kubelet:
        probed = kubelet.submit(probe, port, 0.3)
        time.sleep(0.7)
        assert probed.result() == "timed out"
        assert not leading(), "the clock shows it before any task has run"
        kube.change(LEASES, "team", "lease", lambda found: found["spec"].update(holderIdentity="b"))
    with pytest.raises(leader.LeaseLost):
        await asyncio.wait_for(renewing, 5)
    assert await asyncio.to_thread(probe, port, 5.0) == "ok\n"
    await server.stop()


def probe(port: int, seconds: float) -> str:
    """Request /healthz with a timeout, as the kubelet does."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/healthz", timeout=seconds) as response:
            return str(response.read().decode())
    except TimeoutError:
        return "timed out"


@pytest.mark.parametrize(("limit", "value"), [("MAX_CONNECTIONS", 1), ("CONNECTION_SECONDS", 0.0)])
async def test_unfinished_request_is_closed(monkeypatch: pytest.MonkeyPatch, limit: str, value: float) -> None:
    monkeypatch.setattr("disttrain_operator.telemetry.health.CONNECTION_SECONDS", 3600)
    monkeypatch.setattr(f"disttrain_operator.telemetry.health.{limit}", value)
    server = HealthServer(Metrics(), live={}, ready={})
    port = await server.start("127.0.0.1", 0)
    streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
    try:
        assert await asyncio.wait_for(streams[0][0].read(), 30) == b""
        assert len(server._timeouts) <= 1
    finally:
        for _, writer in streams:
            writer.close()
        await server.stop()
