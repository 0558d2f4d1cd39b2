"""Tests kopf, the cache and the client together over HTTP, against the in-memory API server kmock.

kmock has no resource versions and no status subresource. `test_real_server.py` covers those.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import kmock
import pytest
from kubernetes.aio.client.configuration import Configuration

from disttrain_contract import labels
from disttrain_operator import handlers, kopf_settings
from disttrain_operator.kube import kinds, resync
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.client import KubeClient
from disttrain_operator.kube.kinds import PODS
from disttrain_operator.kube.resync import Resync
from disttrain_operator.process import Operator
from disttrain_operator.settings import Settings
from disttrain_operator.telemetry.metrics import Metrics
from disttrain_operator.timing.clock import SteadyClock
from support.harness.agent_server import Proxy
from support.raw_objects import make_raw_job, make_raw_pod

JOBS = f"{labels.API_VERSION}/{labels.PLURAL}"
KEY = ("team", "mnist")


class Rig:
    """The operator's watches, cache and resync."""

    def __init__(self, server: kmock.RawHandler, cluster: KubeClient) -> None:
        self.server, self.cluster, self.cache = server, cluster, Cache()
        self.queued: list[Key] = []
        self.gone: list[str] = []
        self.relists, self.time = 0, 0.0
        self.credentials = cluster.credentials
        """The credentials for the watches only."""
        self.watch = handlers.Watch(
            self.cache, self.queued.append, on_pod_gone=self.gone.append, on_relist=self._relisted
        )  # fmt: skip
        self.resync = Resync(cluster, self.cache, (), self.queued.append, clock=lambda: self.time)

    def _relisted(self) -> None:
        self.relists += 1

    @asynccontextmanager
    async def watching(self, namespaces: tuple[str, ...] = ()) -> AsyncIterator[Rig]:
        started = asyncio.Event()
        registry = handlers.build_registry(self.watch, self.credentials)
        settings = kopf_settings.build_settings()
        task = asyncio.create_task(handlers.watch_forever(registry, namespaces, started=started, settings=settings))
        await asyncio.wait_for(started.wait(), 20)
        try:
            yield self
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def compare(self, seconds: float) -> str | None:
        """Advance the clock, compare the cache with a list, and return the liveness error."""
        self.time += seconds
        await self.resync.compare()
        return self.resync.check_health()

    async def until(self, what: Callable[[], Any], seconds: float = 30) -> None:
        async with asyncio.timeout(seconds):
            while not what():
                await asyncio.sleep(0.02)


@pytest.fixture
async def rig(kmock: Any) -> AsyncIterator[Rig]:
    kmock.resources.load_bundled()
    kmock.resources[JOBS] = {
        "namespaced": True, "kind": labels.KIND, "singular": labels.SINGULAR,
        "verbs": ["list", "watch", "get", "delete", "patch", "update"], "subresources": ["status"],
    }  # fmt: skip
    async with KubeClient(Configuration(host=str(kmock.url).rstrip("/"))) as cluster:
        yield Rig(kmock, cluster)


def put(rig: Rig, found: dict[str, Any], resource: str) -> None:
    meta = found["metadata"]
    rig.server.objects[resource, meta["namespace"], meta["name"]] = found


async def test_existing_and_new_objects_are_cached(rig: Rig) -> None:
    put(rig, make_raw_job(), JOBS)
    put(rig, make_raw_pod(0), "v1/pods")
    async with rig.watching():
        await rig.until(lambda: rig.cache.job(KEY) and rig.cache.pods(KEY, "job-uid"))
        await rig.cluster.create(PODS, make_raw_pod(1))
        await rig.until(lambda: len(rig.cache.pods(KEY, "job-uid")) == 2)
        await rig.cluster.delete(PODS, "team", "mnist-0", "uid-0")
        await rig.until(lambda: rig.gone == ["uid-0"])
        await rig.cluster.delete(kinds.JOBS, "team", "mnist", "job-uid")
        await rig.until(lambda: rig.cache.job(KEY) is None)
    assert set(rig.queued) == {KEY}


@pytest.mark.parametrize("finalizers", [[], ["disttrain.dev/finalizer"]])
async def test_watching_writes_nothing(rig: Rig, finalizers: list[str]) -> None:
    """Without permission, kopf would try for minutes to remove a finalizer that it considers its own."""
    for found, resource in ((make_raw_job(), JOBS), (make_raw_pod(0), "v1/pods")):
        found["metadata"]["finalizers"] = finalizers
        put(rig, found, resource)
    async with rig.watching():
        await rig.until(lambda: rig.cache.job(KEY) and rig.cache.pods(KEY, "job-uid"))
        await asyncio.sleep(0.3)
    methods = Counter(str(request.method) for request in rig.server)
    assert set(methods) == {"method.GET"} or set(methods) == {"GET"}, methods
    assert "annotations" not in rig.server.objects[JOBS, "team", "mnist"]["metadata"]


async def test_only_worker_pods_are_watched(rig: Rig) -> None:
    async with rig.watching():
        await rig.until(lambda: any("/pods" in str(r.url) for r in rig.server))
        pods = [dict(r.params) for r in rig.server if "/pods" in str(r.url)]
    assert pods and all(p.get("labelSelector") == labels.JOB for p in pods)


async def test_only_the_given_namespaces_are_watched(rig: Rig) -> None:
    put(rig, make_raw_job(), JOBS)
    elsewhere = make_raw_job(uid="other")
    elsewhere["metadata"]["namespace"] = "elsewhere"
    put(rig, elsewhere, JOBS)
    async with rig.watching(namespaces=("elsewhere",)):
        await rig.until(lambda: rig.cache.job(("elsewhere", "mnist")))
        await asyncio.sleep(0.2)
        assert rig.cache.job(KEY) is None
    assert not [
        r for r in rig.server if "customresourcedefinitions" in str(r.url) or str(r.url).endswith("/namespaces")
    ]


async def test_cache_syncs_with_initial_list(rig: Rig) -> None:
    put(rig, make_raw_job(), JOBS)
    put(rig, make_raw_pod(0), "v1/pods")
    catching_up = asyncio.create_task(rig.resync.wait_for_initial_sync())
    await asyncio.sleep(0.5)
    assert not rig.resync.synced.is_set()
    async with rig.watching():
        await asyncio.wait_for(catching_up, 30)


async def test_forbidden_watch_raises(rig: Rig) -> None:
    rig.server["list v1/pods"] << 403
    registry = handlers.build_registry(rig.watch, rig.cluster.credentials)
    settings = kopf_settings.build_settings()
    settings.networking.error_backoffs = (0.01, 0.01)
    endless = handlers.watch_forever(registry, (), started=asyncio.Event(), settings=settings)
    with pytest.raises(Exception) as caught:
        await asyncio.wait_for(endless, 30)
    assert type(caught.value).__name__ == "APIForbiddenError"


WATCH_JOBS = f"watch {JOBS}"


def bookmark(version: str) -> dict[str, Any]:
    meta = {"resourceVersion": version, "creationTimestamp": None}
    return {"type": "BOOKMARK", "object": {"kind": labels.KIND, "apiVersion": labels.API_VERSION, "metadata": meta}}


def watches(rig: Rig) -> list[dict[str, str]]:
    """Return the query parameters of each job watch, in order."""
    return [dict(r.params) for r in rig.server if f"/{labels.PLURAL}" in str(r.url) and "watch" in r.params]


async def test_expired_watch_restarts_with_list(rig: Rig) -> None:
    gone = {"kind": "Status", "code": 410, "reason": "Expired", "message": "too old resource version: 7 (9)"}
    again = asyncio.Event()

    async def expires() -> AsyncIterator[Any]:
        yield b""
        await again.wait()
        yield {"type": "ERROR", "object": gone}

    rig.server[WATCH_JOBS] << expires()  # The next watch behaves normally.
    async with rig.watching():
        await rig.until(lambda: watches(rig))
        await rig.cluster.create(kinds.JOBS, make_raw_job())
        await asyncio.sleep(0.2)
        assert rig.cache.job(KEY) is None and rig.relists == 0
        again.set()
        await rig.until(lambda: rig.cache.job(KEY))
        assert rig.relists == 1, "a comparison is triggered"
        await rig.cluster.delete(kinds.JOBS, "team", "mnist", "job-uid")
        await rig.until(lambda: rig.cache.job(KEY) is None)


async def test_watch_with_only_bookmarks_fails_liveness(rig: Rig) -> None:
    end = asyncio.Event()

    async def bookmarks() -> AsyncIterator[Any]:
        for version in ("2000", "2001", "2002"):
            yield bookmark(version)
        await end.wait()

    rig.server[WATCH_JOBS] << bookmarks()
    async with rig.watching():
        await rig.until(lambda: watches(rig))
        await rig.cluster.create(kinds.JOBS, make_raw_job())
        await asyncio.sleep(0.2)
        assert rig.queued == [] and rig.cache.job(KEY) is None
        assert await rig.compare(0) is None
        error = await rig.compare(61)
        assert error is not None and "missed changes of 1 object for 61 s" in error
        end.set()
        await rig.until(lambda: rig.cache.job(KEY))
        assert watches(rig)[1]["resourceVersion"] == "2002", "the next watch resumes from the last bookmark"
        assert await rig.compare(1) is None


async def test_frozen_watch_connection_fails_liveness(rig: Rig) -> None:
    put(rig, make_raw_job(), JOBS)
    proxy = Proxy(int(str(rig.server.url).rstrip("/").rsplit(":", 1)[1]))
    port = await proxy.start()

    async def through_the_proxy() -> Any:
        return dataclasses.replace(await rig.cluster.credentials(), server=f"http://127.0.0.1:{port}")

    rig.credentials = through_the_proxy
    async with rig.watching():
        await rig.until(lambda: rig.cache.job(KEY))
        proxy.freeze()
        await rig.cluster.create(PODS, make_raw_pod(0))
        assert await rig.compare(0) is None, "the event may still arrive"
        assert await rig.compare(59) is None
        error = await rig.compare(1)
        assert error is not None and "missed changes of 1 object for 60 s" in error
        assert rig.cache.pods(KEY, "job-uid") == ()
        proxy.thaw()
        await rig.until(lambda: rig.cache.pods(KEY, "job-uid"))
        assert await rig.compare(1) is None
    await proxy.stop()


async def test_deleted_namespace_does_not_block_others(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The operator starts without the forbidden namespace, and exits cleanly once it is accessible again."""
    monkeypatch.setattr(resync, "ACCESS_CHECK_SECONDS", 0.1)
    put(rig, make_raw_job(), JOBS)
    forbidden = asyncio.Event()
    forbidden.set()
    rig.server[kmock.namespace("gone")][forbidden] << 403
    settings = Settings(
        operator_namespace="team", operator_pod="operator-0", stream_url="ws://here", stream_port=0, health_port=0,
        watch_namespaces="gone,team", gang_scheduler="none",
    )  # fmt: skip
    operator = Operator(settings, rig.cluster, rig.cluster, Metrics(), now=SteadyClock())
    running = asyncio.create_task(operator.run(asyncio.Event(), asyncio.Event()))
    await rig.until(lambda: running.done() or operator.leader())
    await rig.until(lambda: running.done() or sum("/namespaces/gone/" in str(r.url) for r in rig.server) > 10)
    assert not running.done() and operator.cache.job(KEY) is not None
    forbidden.clear()
    await asyncio.wait_for(running, 30)
