from __future__ import annotations

import asyncio

import pytest

from disttrain_contract import labels
from disttrain_operator.handlers import Watch
from disttrain_operator.kube import observe
from disttrain_operator.kube import resync as module
from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import JOBS, PODS, Kind
from disttrain_operator.kube.resync import STALE_TIMEOUT_SECONDS, INITIAL_SYNC_TIMEOUT_SECONDS, Resync
from support.fakes.kube import FakeKube
from support.raw_objects import a_raw_job, a_raw_pod

KEY = ("team", "mnist")


class Rig:
    def __init__(self) -> None:
        self.kube, self.cache, self.woken, self.time = FakeKube(), Cache(), [], 0.0
        self.resync = Resync(self.kube, self.cache, (), self.woken.append, clock=lambda: self.time)
        self.kube.put(JOBS, a_raw_job())
        self.kube.put(PODS, a_raw_pod(0))

    async def after(self, seconds: float) -> str | None:
        self.time += seconds
        await self.resync.compare()
        return self.resync.problem()


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INITIAL_POLL_SECONDS", 0.001)


async def test_synced_when_the_watches_have_told_everything() -> None:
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


async def test_a_first_watch_that_was_cut_and_never_tells_the_rest_is_no_sign_of_life() -> None:
    rig = Rig()
    catching_up = asyncio.create_task(rig.resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    assert rig.resync.problem() is None
    rig.time += INITIAL_SYNC_TIMEOUT_SECONDS + 1
    assert "what was there at the start" in (rig.resync.problem() or "")
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(catching_up, 10)
    assert rig.resync.problem() is None


async def test_who_begins_to_lead_waits_for_what_its_watches_have_not_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LEADER_POLL_SECONDS", 0.001)
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.001)
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.change(PODS, "team", "mnist-0", lambda p: p["metadata"].update(x="y"))
    waiting = asyncio.create_task(rig.resync.wait_until_current())
    await asyncio.sleep(0.02)
    assert not waiting.done(), "its watch has not told of that"
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(waiting, 10)
    await asyncio.wait_for(rig.resync.wait_until_current(), 10)


async def test_an_object_that_changes_all_the_time_does_not_hold_up_the_start() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.change(PODS, "team", "mnist-0", lambda p: p["metadata"].update(x="y"))
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)


async def test_what_came_and_went_at_the_start_is_not_waited_for() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.cache.delete_pod("uid-0")
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)


async def test_what_went_before_the_watches_began_is_not_waited_for_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INITIAL_POLLS", 3)
    rig = Rig()
    rig.kube.told.clear()
    catching_up = asyncio.create_task(rig.resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    rig.kube.remove(PODS, "team", "mnist-0")
    rig.kube.remove(JOBS, "team", "mnist")
    await asyncio.wait_for(catching_up, 10)


async def test_an_empty_cluster_is_synced_at_once() -> None:
    resync = Resync(FakeKube(), Cache(), (), lambda key: None)
    await resync.wait_for_initial_sync()
    assert resync.synced.is_set()


async def test_what_went_without_a_word_is_dropped_and_its_job_looked_at() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.remove(PODS, "team", "mnist-0")
    rig.kube.told.clear()  # the watch started over just then
    await rig.resync.compare()
    assert rig.cache.pods(KEY, "job-uid") == () and rig.woken == [KEY]


async def test_a_job_that_went_without_a_word_is_dropped() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    rig.kube.remove(JOBS, "team", "mnist")
    rig.kube.told.clear()
    await rig.resync.compare()
    assert rig.cache.job(KEY) is None and KEY in rig.woken


async def test_what_appears_while_it_lists_is_not_taken_for_gone() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    await rig.resync.compare()
    late = a_raw_pod(1)
    list_metadata = rig.kube.list_metadata

    async def and_then(kind, *rest):  # type: ignore[no-untyped-def]
        async for item in list_metadata(kind, *rest):
            yield item
        if kind == PODS:
            rig.cache.update_pod(late)

    rig.kube.list_metadata = and_then  # type: ignore[method-assign]
    await rig.resync.compare()
    assert {p.uid for p in rig.cache.pods(KEY, "job-uid")} == {"uid-0", "uid-1"}


async def test_a_watch_that_stays_behind_for_a_minute_is_blind() -> None:
    rig = Rig()
    rig.kube.deliver(rig.cache)
    assert await rig.after(0) is None
    rig.kube.change(PODS, "team", "mnist-0", lambda p: p["status"].update(phase="Failed"))
    assert await rig.after(5) is None
    assert await rig.after(STALE_TIMEOUT_SECONDS - 1) is None
    problem = await rig.after(1)
    assert problem is not None and "1 objects" in problem
    rig.kube.deliver(rig.cache)
    assert await rig.after(0) is None


async def test_a_busy_object_is_not_a_blind_watch() -> None:
    rig = Rig()
    for _ in range(30):
        rig.kube.deliver(rig.cache)
        rig.kube.change(PODS, "team", "mnist-0", lambda p: p["metadata"].update(x="y"))
        assert await rig.after(10) is None, "always one event behind, but never the same one"


async def test_only_the_given_namespaces_are_listed() -> None:
    kube = FakeKube()
    kube.put(JOBS, a_raw_job())
    resync = Resync(kube, Cache(), ("elsewhere",), lambda key: None)
    await asyncio.wait_for(resync.wait_for_initial_sync(), 10)


class Guarded(FakeKube):
    """In the `closed` namespaces the operator may list nothing: their deletion has taken its Role along."""

    closed: frozenset[str] = frozenset()
    refused: Kind = JOBS

    async def list_metadata(self, kind, namespace, selector=""):  # type: ignore[no-untyped-def, override]
        if namespace in self.closed and kind == self.refused:
            raise Rejected(f"{kind.plural} is forbidden in {namespace}", code=403)
        async for item in super().list_metadata(kind, namespace, selector):
            yield item


@pytest.mark.parametrize("refused", [JOBS, PODS], ids=lambda kind: kind.plural)
async def test_a_namespace_that_was_deleted_does_not_hold_up_the_others(refused: Kind) -> None:
    kube, cache = Guarded(), Cache()
    kube.closed, kube.refused = frozenset({"gone"}), refused
    kube.put(JOBS, a_raw_job())
    kube.deliver(cache)
    resync = Resync(kube, cache, ("gone", "team"), lambda key: None)
    await asyncio.wait_for(resync.wait_for_initial_sync(), 10)
    assert resync.namespaces == ("team",), "only these are watched"
    await resync.compare()
    assert cache.job(KEY) is not None


async def test_it_is_told_when_a_namespace_that_was_left_out_may_be_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ACCESS_CHECK_SECONDS", 0.001)
    kube = Guarded()
    kube.closed = frozenset({"gone"})
    resync = Resync(kube, Cache(), ("gone", "team"), lambda key: None)
    reopened = asyncio.create_task(resync.reopened())
    await resync.wait_for_initial_sync()
    await asyncio.sleep(0.02)
    assert not reopened.done()
    kube.closed = frozenset()
    await asyncio.wait_for(reopened, 10)


async def test_while_no_namespace_may_be_listed_it_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a namespace left kopf would watch all of them."""
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.001)
    kube = Guarded()
    kube.closed = frozenset({"a", "b"})
    resync = Resync(kube, Cache(), ("a", "b"), lambda key: None)
    catching_up = asyncio.create_task(resync.wait_for_initial_sync())
    await asyncio.sleep(0.02)
    assert not resync.exists.is_set()
    kube.closed = frozenset({"a"})
    await asyncio.wait_for(catching_up, 10)
    assert resync.namespaces == ("b",)


async def test_labels_that_anybody_may_set_do_not_blind_the_operator() -> None:
    """An empty one is in every listing, and one that was changed takes the pod to another job."""
    rig = Rig()
    rig.kube.put(
        PODS, a_raw_pod(1, uid="x") | {"metadata": a_raw_pod(1, uid="x")["metadata"] | {"labels": {labels.JOB: ""}}}
    )
    rig.kube.deliver(rig.cache)
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)
    rig.kube.change(PODS, "team", "mnist-0", lambda pod: pod["metadata"]["labels"].update({labels.JOB: "other"}))
    rig.kube.deliver(rig.cache)
    assert rig.cache.pods(KEY, "job-uid") == () and len(rig.cache.pods(("team", "other"), "job-uid")) == 1
    await rig.after(1)
    assert await rig.after(STALE_TIMEOUT_SECONDS + 1) is None
    watch, taken_off = Watch(rig.cache, lambda key: None), rig.kube.named(PODS)["mnist-0"]
    await watch.pod({"type": "DELETED", "object": taken_off})
    await watch.pod({"type": "ADDED", "object": taken_off})
    await rig.after(1)
    assert await rig.after(STALE_TIMEOUT_SECONDS + 1) is None, "the label was taken off, and put on again"


async def test_an_object_that_cannot_be_read_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    rig, queued = Rig(), []
    monkeypatch.setattr(observe, "job", lambda *_: 1 / 0)
    watch = Watch(rig.cache, queued.append)
    for (plural, _, _), found in list(rig.kube.objects.items()):
        await (watch.job if plural == JOBS.plural else watch.pod)({"type": "ADDED", "object": found})
    await asyncio.wait_for(rig.resync.wait_for_initial_sync(), 10)
    await rig.after(1)
    assert await rig.after(STALE_TIMEOUT_SECONDS + 1) is None
    monkeypatch.undo()
    await watch.job({"type": "MODIFIED", "object": rig.kube.named(JOBS)["mnist"]})
    assert rig.cache.job(KEY) is not None, "it can be read again"
