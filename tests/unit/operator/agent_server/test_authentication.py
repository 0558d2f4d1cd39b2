"""Tests the cache and the concurrency limit for token reviews."""

from __future__ import annotations

import asyncio

import pytest

from disttrain_operator.agent_server import authentication as a
from disttrain_operator.agent_server.authentication import CachedAuthenticator, PodIdentity


class Reviewer:
    """A fake token review with a manual clock. It accepts every token that does not start with `bad`."""

    def __init__(self) -> None:
        self.reviewed: list[str] = []
        self.now = 0.0
        self.concurrent = self.max_concurrent = 0
        self.released = asyncio.Event()
        self.released.set()
        self.cached = CachedAuthenticator(self.review, lambda: self.now)

    async def review(self, token: str) -> PodIdentity | None:
        self.reviewed.append(token)
        self.concurrent += 1
        self.max_concurrent = max(self.max_concurrent, self.concurrent)
        await self.released.wait()
        self.concurrent -= 1
        return None if token.startswith("bad") else PodIdentity("ns", token, token)


async def test_accepted_token_is_cached_for_a_minute() -> None:
    reviewer = Reviewer()
    for now in (0.0, 1.0, a.CACHE_SECONDS - 1):
        reviewer.now = now
        assert await reviewer.cached("t") == PodIdentity("ns", "t", "t")
    assert reviewer.reviewed == ["t"]
    reviewer.now = a.CACHE_SECONDS
    await reviewer.cached("t")
    assert reviewer.reviewed == ["t", "t"]


async def test_rejected_token_is_not_cached() -> None:
    reviewer = Reviewer()
    assert await reviewer.cached("bad") is None and await reviewer.cached("bad") is None
    assert len(reviewer.reviewed) == 2


async def test_cache_is_bounded_and_stores_only_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(a, "CACHE_SIZE", 2)
    reviewer = Reviewer()
    for token in ("one", "two", "three", "two", "one"):
        await reviewer.cached(token)
    assert reviewer.reviewed == ["one", "two", "three", "one"]
    assert len(reviewer.cached._known) == 2 and b"two" not in reviewer.cached._known


async def test_concurrent_reviews_are_limited() -> None:
    reviewer = Reviewer()
    reviewer.released.clear()
    tasks = [asyncio.create_task(reviewer.cached(str(n))) for n in range(100)]
    while reviewer.concurrent < a.CONCURRENT_REVIEWS:
        await asyncio.sleep(0)
    reviewer.released.set()
    await asyncio.gather(*tasks)
    assert reviewer.max_concurrent == a.CONCURRENT_REVIEWS and len(reviewer.reviewed) == 100


async def test_review_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(a, "REVIEW_TIMEOUT_SECONDS", 0.01)
    reviewer = Reviewer()
    reviewer.released.clear()
    with pytest.raises(TimeoutError):
        await reviewer.cached("t")
