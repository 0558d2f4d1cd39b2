"""Tests leader election on a fake API server with a manual clock."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from disttrain_operator.kube import leader as module
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import LEASES, Raw
from disttrain_operator.kube.leader import LEASE_SECONDS, RENEW_DEADLINE, Leader, LeaseLost
from support.fakes.kube import FakeKube, Write, not_arrived

LEASE_KEY = ("team", "lease")


class Clock:
    """A manually advanced monotonic clock."""

    def __init__(self) -> None:
        self.time = 1000.0

    def __call__(self) -> float:
        return self.time


def make_leader(kube: FakeKube, clock: Clock, identity: str) -> Leader:
    def now() -> datetime:
        return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=clock.time)

    return Leader(kube, namespace="team", name="lease", identity=identity, clock=clock, now=now)


def lease(kube: FakeKube) -> Raw:
    return kube.named(LEASES)["lease"]["spec"]


async def try_acquire(leader: Leader) -> bool:
    return await leader._try()


async def test_first_replica_leads() -> None:
    kube, clock = FakeKube(), Clock()
    first = make_leader(kube, clock, "a")
    assert not first()
    assert await try_acquire(first) and first()
    assert lease(kube)["holderIdentity"] == "a"


async def test_follower_waits_while_leader_renews() -> None:
    kube, clock = FakeKube(), Clock()
    first, second = make_leader(kube, clock, "a"), make_leader(kube, clock, "b")
    await try_acquire(first)
    for _ in range(30):
        clock.time += 2
        assert await try_acquire(first) and not await try_acquire(second)


async def test_expired_lease_is_taken_over() -> None:
    kube, clock = FakeKube(), Clock()
    first, second = make_leader(kube, clock, "a"), make_leader(kube, clock, "b")
    await try_acquire(first)
    assert not await try_acquire(second)
    clock.time += LEASE_SECONDS - 1
    assert not await try_acquire(second)
    clock.time += 1
    assert await try_acquire(second) and second()
    assert lease(kube)["leaseTransitions"] == 1


async def test_two_replicas_never_lead_together() -> None:
    """The leader is frozen right after a renewal, and resumes when the other replica leads."""
    kube, clock = FakeKube(), Clock()
    first, second = make_leader(kube, clock, "a"), make_leader(kube, clock, "b")
    await try_acquire(first)
    await try_acquire(second)
    while not await try_acquire(second):
        clock.time += 0.5
        assert not (first() and second())
    assert not first(), "its own clock shows that the lease has expired"
    assert not await try_acquire(first)


async def test_leader_stops_before_lease_expires() -> None:
    kube, clock = FakeKube(), Clock()
    first = make_leader(kube, clock, "a")
    await try_acquire(first)
    kube.fault = not_arrived
    clock.time += RENEW_DEADLINE - 0.1
    assert not await try_acquire(first) and first()
    clock.time += 0.2
    assert not first() and RENEW_DEADLINE < LEASE_SECONDS


async def test_concurrent_takeover_has_one_winner() -> None:
    kube, clock = FakeKube(), Clock()
    first, second, third = (make_leader(kube, clock, name) for name in "abc")
    await try_acquire(first)
    await try_acquire(second), await try_acquire(third)
    clock.time += LEASE_SECONDS

    def meanwhile(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        kube.fault = lambda number, write, do: do()
        kube.change(LEASES, *LEASE_KEY, lambda found: found["spec"].update(holderIdentity="c"))
        return do()

    kube.fault = meanwhile
    assert not await try_acquire(second) and lease(kube)["holderIdentity"] == "c"


async def test_restarted_container_regains_lease_immediately() -> None:
    kube, clock = FakeKube(), Clock()
    await try_acquire(make_leader(kube, clock, "operator-0"))
    assert await try_acquire(make_leader(kube, clock, "operator-0"))
    assert lease(kube)["leaseTransitions"] == 0


async def test_released_lease_is_taken_immediately() -> None:
    kube, clock = FakeKube(), Clock()
    first, second = make_leader(kube, clock, "a"), make_leader(kube, clock, "b")
    await try_acquire(first)
    await first.release()
    assert not first() and await try_acquire(second)


@pytest.mark.parametrize(("writer", "holder"), [("a", ""), ("b", "b")])
async def test_release_after_concurrent_write(monkeypatch: pytest.MonkeyPatch, writer: str, holder: str) -> None:
    kube = FakeKube()
    leader = make_leader(kube, Clock(), "a")
    await try_acquire(leader)
    replace = kube.replace

    async def replace_after_other_write(kind, body):
        monkeypatch.undo()
        await replace(kind, body | {"spec": body["spec"] | {"holderIdentity": writer}})
        return await replace(kind, body)

    monkeypatch.setattr(kube, "replace", replace_after_other_write)
    await leader.release()
    assert lease(kube)["holderIdentity"] == holder


async def test_release_does_not_overwrite_new_leader() -> None:
    kube, clock = FakeKube(), Clock()
    first, second = make_leader(kube, clock, "a"), make_leader(kube, clock, "b")
    await try_acquire(first)
    await try_acquire(second)
    clock.time += LEASE_SECONDS
    await try_acquire(second)
    await first.release()
    assert lease(kube)["holderIdentity"] == "b"


async def test_renewal_raises_when_lease_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.001)
    kube, clock = FakeKube(), Clock()
    first = make_leader(kube, clock, "a")
    await first.acquire()

    def outage(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        clock.time += 3
        raise ClusterError("500", code=500)

    kube.fault = outage
    with pytest.raises(LeaseLost):
        await asyncio.wait_for(first.keep_renewing(), 5)
    assert not first()


async def test_unresponsive_server_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RENEW_DEADLINE", 0.02)
    kube, clock = FakeKube(), Clock()
    first = make_leader(kube, clock, "a")

    async def never(*_: object) -> Raw:
        await asyncio.Event().wait()
        return {}

    kube.get = never  # type: ignore[method-assign, assignment]
    assert not await asyncio.wait_for(try_acquire(first), 5)


async def test_stalled_loop_fails_liveness() -> None:
    clock = Clock()
    first = make_leader(FakeKube(), clock, "a")
    assert first.check_health() is None, "healthy before the first attempt"
    await try_acquire(first)
    clock.time += 61
    problem = first.check_health()
    assert problem is not None and "61 s" in problem
