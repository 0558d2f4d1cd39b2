"""Tests the initial sync and the periodic comparison of the cache with the API server."""

from __future__ import annotations

import asyncio

import pytest

from disttrain_contract import labels
from disttrain_operator.handlers import Watch
from disttrain_operator.kube import resync as module
from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import JOBS, PODS, Kind
from disttrain_operator.kube.resync import INITIAL_SYNC_TIMEOUT_SECONDS, STALE_TIMEOUT_SECONDS, Resync
from disttrain_operator.parsing import observe
from support.fakes.kube import FakeKube
from support.raw_objects import make_raw_job, make_raw_pod

KEY = ("team", "mnist")


class Rig:
    def __init__(self) -> None:
        self.kube, self.cache, self.queued, self.time = FakeKube(), Cache(), [], 0.0
        self.resync = Resync(self.kube, self.cache, (), self.queued.append, clock=lambda: self.time)
        self.kube.put(JOBS, make_raw_job())
        self.kube.put(PODS, make_raw_pod(0))

    async def after(self, seconds: float) -> str | None:
        self.time += seconds
        await self.resync.compare()
        return self.resync.check_health()


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INITIAL_POLL_SECONDS", 0.001)


async def test_synced_once_all_objects_are_delivered() -> None:
    rig = Rig()
    catching_up = asyncio.create_task(rig.resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    assert not rig.resync.synced.is_set()
    rig.kube.deliver(rig.cache, 1)
    await asyncio.sleep(0.02)
    assert not rig.resync.synced.is_set(), "the pod is still missing"
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(catching_up, 10)
    assert rig.resync.synced.is_set()


async def test_incomplete_initial_sync_fails_liveness() -> None:
    rig = Rig()
    catching_up = asyncio.create_task(rig.resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    assert rig.resync.check_health() is None
    rig.time += INITIAL_SYNC_TIMEOUT_SECONDS + 1
    assert "initial sync" in (rig.resync.check_health() or "")
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(catching_up, 10)
    assert rig.resync.check_health() is None


async def test_new_leader_waits_for_pending_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LEADER_POLL_SECONDS", 0.001)
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.001)
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.change(PODS, "team", "mnist-0", lambda p: p["metadata"].update(x="y"))
    waiting = asyncio.create_task(rig.resync.wait_until_current())
    await asyncio.sleep(0.02)
    assert not waiting.done()
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(waiting, 10)
    await asyncio.wait_for(rig.resync.wait_until_current(), 10)


async def test_changing_object_does_not_block_initial_sync() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.change(PODS, "team", "mnist-0", lambda p: p["metadata"].update(x="y"))
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)


async def test_deleted_object_does_not_block_initial_sync() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.cache.delete_pod("uid-0")
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)


async def test_object_deleted_before_watch_does_not_block_initial_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INITIAL_POLLS", 3)
    rig = Rig()
    rig.kube.watch_events.clear()
    catching_up = asyncio.create_task(rig.resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    rig.kube.remove(PODS, "team", "mnist-0")
    rig.kube.remove(JOBS, "team", "mnist")
    await asyncio.wait_for(catching_up, 10)


async def test_empty_cluster_syncs_immediately() -> None:
    resync = Resync(FakeKube(), Cache(), (), lambda key: None)
    await resync.wait_for_initial_sync()
    assert resync.synced.is_set()


async def test_missed_pod_deletion_is_detected() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.remove(PODS, "team", "mnist-0")
    rig.kube.watch_events.clear()  # The watch restarted at that moment.
    await rig.resync.compare()
    assert rig.cache.pods(KEY, "job-uid") == () and rig.queued == [KEY]


async def test_missed_job_deletion_is_detected() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.remove(JOBS, "team", "mnist")
    rig.kube.watch_events.clear()
    await rig.resync.compare()
    assert rig.cache.job(KEY) is None and KEY in rig.queued


async def test_object_created_during_list_is_retained() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    await rig.resync.compare()
    late = make_raw_pod(1)
    list_metadata = rig.kube.list_metadata

    async def and_then(kind, *rest):  # type: ignore[no-untyped-def]
        async for item in list_metadata(kind, *rest):
            yield item
        if kind == PODS:
            rig.cache.update_pod(late)

    rig.kube.list_metadata = and_then  # type: ignore[method-assign]
    await rig.resync.compare()
    assert {p.uid for p in rig.cache.pods(KEY, "job-uid")} == {"uid-0", "uid-1"}


async def test_watch_stale_for_a_minute_fails_liveness() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    assert await rig.after(0) is None
    rig.kube.change(PODS, "team", "mnist-0", lambda p: p["status"].update(phase="Failed"))
    assert await rig.after(5) is None
    assert await rig.after(STALE_TIMEOUT_SECONDS - 1) is None
    problem = await rig.after(1)
    assert problem is not None and "1 object for" in problem
    rig.kube.deliver(rig.cache)
    assert await rig.after(0) is None


async def test_frequently_changing_object_passes_liveness() -> None:
    rig = Rig()
    for _ in range(30):
        rig.kube.deliver(rig.cache)
        rig.kube.change(PODS, "team", "mnist-0", lambda p: p["metadata"].update(x="y"))
        assert await rig.after(10) is None, "the cache always lags, but by a different event"


async def test_only_the_given_namespaces_are_listed() -> None:
    kube = FakeKube()
    kube.put(JOBS, make_raw_job())
    resync = Resync(kube, Cache(), ("elsewhere",), lambda key: None)
    await asyncio.wait_for(resync.wait_for_initial_sync(), 10)


class ForbiddingKube(FakeKube):
    """Forbids lists in the `closed` namespaces, as if their deletion had removed the operator's Role."""

    closed: frozenset[str] = frozenset()
    refused: Kind = JOBS

    async def list_metadata(self, kind, namespace, selector=""):  # type: ignore[no-untyped-def, override]
        if namespace in self.closed and kind == self.refused:
            raise Rejected(f"{kind.plural} is forbidden in {namespace}", code=403)
        async for item in super().list_metadata(kind, namespace, selector):
            yield item


@pytest.mark.parametrize("refused", [JOBS, PODS], ids=lambda kind: kind.plural)
async def test_deleted_namespace_does_not_block_others(refused: Kind) -> None:
    kube, cache = ForbiddingKube(), Cache()
    kube.closed, kube.refused = frozenset({"gone"}), refused
    kube.put(JOBS, make_raw_job())
    kube.deliver(cache)
    resync = Resync(kube, cache, ("gone", "team"), lambda key: None)
    await asyncio.wait_for(resync.wait_for_initial_sync(), 10)
    assert resync.namespaces == ("team",), "only these are watched"
    await resync.compare()
    assert cache.job(KEY) is not None


async def test_regained_namespace_access_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ACCESS_CHECK_SECONDS", 0.001)
    kube = ForbiddingKube()
    kube.closed = frozenset({"gone"})
    resync = Resync(kube, Cache(), ("gone", "team"), lambda key: None)
    reopened = asyncio.create_task(resync.wait_for_new_access())
    await resync.wait_for_initial_sync()
    await asyncio.sleep(0.02)
    assert not reopened.done()
    kube.closed = frozenset()
    await asyncio.wait_for(reopened, 10)


async def test_sync_waits_while_all_namespaces_are_forbidden(monkeypatch: pytest.MonkeyPatch) -> None:
    """With an empty list of namespaces, kopf would watch all of them."""
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.001)
    kube = ForbiddingKube()
    kube.closed = frozenset({"a", "b"})
    resync = Resync(kube, Cache(), ("a", "b"), lambda key: None)
    catching_up = asyncio.create_task(resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    assert not resync.listable.is_set()
    kube.closed = frozenset({"a"})
    await asyncio.wait_for(catching_up, 10)
    assert resync.namespaces == ("b",)


async def test_empty_or_changed_job_label_passes_liveness() -> None:
    """An empty label matches the selector, and a changed one moves the pod to another job."""
    rig = Rig()
    rig.kube.put(
        PODS,
        make_raw_pod(1, uid="x") | {"metadata": make_raw_pod(1, uid="x")["metadata"] | {"labels": {labels.JOB: ""}}},
    )
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)
    rig.kube.change(PODS, "team", "mnist-0", lambda pod: pod["metadata"]["labels"].update({labels.JOB: "other"}))
    rig.kube.deliver(rig.cache)
    assert rig.cache.pods(KEY, "job-uid") == () and len(rig.cache.pods(("team", "other"), "job-uid")) == 1
    await rig.after(1)
    assert await rig.after(STALE_TIMEOUT_SECONDS + 1) is None
    watch, relabeled = Watch(rig.cache, lambda key: None), rig.kube.named(PODS)["mnist-0"]
    await watch.pod({"type": "DELETED", "object": relabeled})
    await watch.pod({"type": "ADDED", "object": relabeled})
    await rig.after(1)
    assert await rig.after(STALE_TIMEOUT_SECONDS + 1) is None, "the label was removed and restored"


async def test_unparsable_object_does_not_block_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    rig, queued = Rig(), []
    monkeypatch.setattr(observe, "parse_job", lambda *_: 1 / 0)
    watch = Watch(rig.cache, queued.append)
    for (plural, _, _), found in list(rig.kube.objects.items()):
        await (watch.job if plural == JOBS.plural else watch.pod)({"type": "ADDED", "object": found})
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)
    await rig.after(1)
    assert await rig.after(STALE_TIMEOUT_SECONDS + 1) is None
    monkeypatch.undo()
    await watch.job({"type": "MODIFIED", "object": rig.kube.named(JOBS)["mnist"]})
    assert rig.cache.job(KEY) is not None
