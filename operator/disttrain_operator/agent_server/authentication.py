"""Maps an agent's bearer token to its pod, with a cache and a concurrency limit in front of the TokenReview.

`hub` calls it for each new connection. The review itself is in `agent_server.tokens`.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

CACHE_SECONDS = 60.0
"""How long an accepted token is cached, so that a reconnect needs no second review.

A token that is revoked in that time belongs to a deleted pod, whose reports the planner never reads.
"""
CACHE_SIZE = 10_000
CONCURRENT_REVIEWS = 16
"""Protects the API server when thousands of agents reconnect at once."""
REVIEW_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class PodIdentity:
    """The pod to which a token is bound. An agent's identity never comes from its messages."""

    namespace: str
    name: str
    uid: str


Authenticate = Callable[[str], Awaitable[PodIdentity | None]]
"""Returns the pod of a token, or None if the token is invalid. Raises if the review could not be done."""


class CachedAuthenticator:
    """Wraps an `Authenticate` function. It caches only accepted tokens, and only by their hash."""

    def __init__(self, authenticate: Authenticate, clock: Callable[[], float]) -> None:
        self._authenticate = authenticate
        self._clock = clock
        self._known: OrderedDict[bytes, tuple[PodIdentity, float]] = OrderedDict()
        self._semaphore = asyncio.Semaphore(CONCURRENT_REVIEWS)

    async def __call__(self, token: str) -> PodIdentity | None:
        """Authenticate a token. Raises TimeoutError if the review takes longer than `REVIEW_TIMEOUT_SECONDS`."""
        key = hashlib.sha256(token.encode("utf-8", "surrogateescape")).digest()
        cached = self._known.get(key)
        if cached is not None and self._clock() < cached[1]:
            return cached[0]
        async with asyncio.timeout(REVIEW_TIMEOUT_SECONDS), self._semaphore:
            identity = await self._authenticate(token)
        self._known.pop(key, None)
        if identity is not None:
            self._known[key] = (identity, self._clock() + CACHE_SECONDS)
            if len(self._known) > CACHE_SIZE:
                self._known.popitem(last=False)
        return identity
