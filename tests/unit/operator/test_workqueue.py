"""Tests the work queue's deduplication, concurrency, requeues and back-off."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable

import pytest

from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.workqueue import MAX_BACKOFF, ReconcileResult, WorkQueue, backoff

Handle = Callable[[str], Awaitable[float | None]]


class Rig:
    """Runs a queue until `done` is set by a handler."""

    def __init__(self, handle: Handle, concurrency: int = 4) -> None:
        self.handled: list[ReconcileResult] = []
        self.done = asyncio.Event()
        self.waits: list[int] = []
        self.queue: WorkQueue[str] = WorkQueue(
            handle, on_handled=self.handled.append, concurrency=concurrency, delay=self.delay
        )

    def delay(self, failures: int) -> float:
        self.waits.append(failures)
        return 0.005

    async def run(self) -> None:
        work = asyncio.create_task(self.queue.run())
        try:
            await asyncio.wait_for(self.done.wait(), 10)
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)


async def test_burst_of_adds_causes_one_more_run() -> None:
    calls = 0

    async def handle(key: str) -> None:
        nonlocal calls
        calls += 1
        if calls == 1:
            for _ in range(100):
                rig.queue.add(key)
        else:
            asyncio.get_running_loop().call_later(0.02, rig.done.set)

    rig = Rig(handle)
    for _ in range(100):
        rig.queue.add("a")
    await rig.run()
    assert calls == 2


async def test_only_different_keys_run_concurrently() -> None:
    running: list[str] = []
    most = 0

    async def handle(key: str) -> None:
        nonlocal most
        assert key not in running
        running.append(key)
        most = max(most, len(running))
        rig.queue.add(key)
        await asyncio.sleep(0.002)
        running.remove(key)
        if len(rig.handled) > 40:
            rig.done.set()

    rig = Rig(handle)
    for key in "abcdefgh":
        rig.queue.add(key)
    await rig.run()
    assert most == 4, "as many as the limit allows"


async def test_handler_can_requeue() -> None:
    calls = 0

    async def handle(key: str) -> float | None:
        nonlocal calls
        calls += 1
        if calls == 3:
            rig.done.set()
        return 0.005

    rig = Rig(handle)
    rig.queue.add("a")
    await rig.run()
    assert calls == 3


async def test_success_resets_backoff() -> None:
    calls = 0

    async def handle(key: str) -> float | None:
        nonlocal calls
        calls += 1
        if calls in (1, 2, 3, 5):
            raise ClusterError("down")
        if calls == 6:
            rig.done.set()
        return 0.001

    rig = Rig(handle)
    rig.queue.add("a")
    await rig.run()
    assert rig.waits == [1, 2, 3, 1]
    assert [h.outcome for h in rig.handled][:4] == ["error", "error", "error", "success"]


async def test_adds_do_not_shorten_backoff() -> None:
    times: list[float] = []

    async def handle(key: str) -> None:
        times.append(asyncio.get_running_loop().time())
        if len(times) == 2:
            rig.done.set()
            return
        asyncio.get_running_loop().call_later(0.01, rig.queue.add, key)
        raise ClusterError("down")

    rig = Rig(handle)
    rig.delay = lambda failures: 0.1  # type: ignore[method-assign]
    rig.queue._delay = lambda failures: 0.1
    rig.queue.add("a")
    await rig.run()
    assert times[1] - times[0] >= 0.09


async def test_retry_after_extends_backoff() -> None:
    times: list[float] = []

    async def handle(key: str) -> None:
        times.append(asyncio.get_running_loop().time())
        if len(times) == 1:
            raise ClusterError("slow down", code=429, retry_after=0.1)
        rig.done.set()

    rig = Rig(handle)
    rig.queue.add("a")
    await rig.run()
    assert times[1] - times[0] >= 0.09


async def test_exception_does_not_block_other_keys(caplog: pytest.LogCaptureFixture) -> None:
    async def handle(key: str) -> None:
        if key == "bad":
            raise ZeroDivisionError
        rig.done.set()

    rig = Rig(handle, concurrency=1)
    rig.queue.add("bad")
    rig.queue.add("good")
    await rig.run()
    assert rig.handled[0].outcome == "exception" and "ZeroDivisionError" in caplog.text


async def test_oldest_seconds_covers_queued_and_running_keys() -> None:
    time = 0.0
    hanging = asyncio.Event()

    async def handle(key: str) -> None:
        hanging.set()
        await asyncio.Event().wait()

    queue: WorkQueue[str] = WorkQueue(handle, concurrency=1, clock=lambda: time)
    assert (queue.depth, queue.oldest_seconds) == (0, 0.0)
    queue.add("a")
    time = 5.0
    assert (queue.depth, queue.oldest_seconds) == (1, 5.0)
    work = asyncio.create_task(queue.run())
    await hanging.wait()
    time = 65.0
    assert (queue.depth, queue.oldest_seconds) == (0, 60.0)
    work.cancel()


async def test_empty_queue_has_no_age_while_clock_runs() -> None:
    queue: WorkQueue[float] = WorkQueue(asyncio.sleep, concurrency=1, clock=itertools.count().__next__)
    assert queue.oldest_seconds == 0


def test_backoff_doubles_with_limit_and_jitter() -> None:
    assert [backoff(n, 1.0) for n in (1, 2, 3)] == [0.2, 0.4, 0.8]
    assert backoff(1000, 1.0) == MAX_BACKOFF
    assert backoff(4, 0.0) == backoff(4, 1.0) / 2


async def test_new_leader_resets_wait_times() -> None:
    """Otherwise a replica that was a follower for days would fail its liveness probe on takeover."""
    time, done = 0.0, asyncio.Event()
    handled: list[ReconcileResult] = []

    async def handle(key: str) -> None:
        done.set()

    queue: WorkQueue[str] = WorkQueue(handle, concurrency=1, clock=lambda: time, on_handled=handled.append)
    queue.add("a")
    time = 259_200.0
    queue.reset_wait_times()
    work = asyncio.create_task(queue.run())
    await done.wait()
    await asyncio.sleep(0)
    assert [h.waited for h in handled] == [0.0]
    work.cancel()


async def test_namespaces_take_turns() -> None:
    order: list[str] = []

    async def handle(key: str) -> None:
        order.append(key)

    queue: WorkQueue[str] = WorkQueue(handle, get_group=lambda key: key[0], concurrency=1)
    for key in ("a1", "a2", "a3", "a4", "b1", "b2", "c1"):
        queue.add(key)
    work = asyncio.create_task(queue.run())
    while len(order) < 7:
        await asyncio.sleep(0)
    work.cancel()
    assert order == ["a1", "b1", "c1", "a2", "b2", "a3", "a4"]


async def test_hanging_namespace_leaves_workers_for_others() -> None:
    time, done = 0.0, asyncio.Event()
    started: list[str] = []

    async def handle(key: str) -> None:
        started.append(key)
        if key == "b":
            done.set()
        await asyncio.Event().wait()

    queue: WorkQueue[str] = WorkQueue(
        handle, get_group=lambda key: key[0], concurrency=4, group_concurrency=2, clock=lambda: time
    )
    for number in range(100):
        queue.add(f"a{number}")
    time = 1000.0
    assert queue.stuck_seconds == 1000.0, "nothing is being processed"
    work = asyncio.create_task(queue.run())
    await asyncio.sleep(0.01)
    queue.add("b")
    await asyncio.wait_for(done.wait(), 10)
    assert started == ["a0", "a1", "b"]
    assert (queue.oldest_seconds, queue.stuck_seconds) == (1000.0, 0.0), "a backlog must not fail the liveness probe"
    work.cancel()
