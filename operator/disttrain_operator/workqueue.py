"""A work queue of job keys, modeled on client-go's rate-limited queue.

A key is never processed concurrently. Adding a queued key has no effect, and adding a key that is being processed
causes one more run. The handler can ask for a requeue after a delay. A failed key is retried with a back-off that new
events do not shorten, so that a struggling API server is not called at the rate of events.

Each key belongs to a group, which is the job's namespace. A free worker goes to the group that has the fewest, in turn,
and no group can take all of them. A namespace with many jobs or a slow admission webhook thus delays only itself.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from disttrain_operator.kube.errors import ClusterError

logger = logging.getLogger(__name__)

CONCURRENCY = 32
"""The number of concurrent reconciles. They mostly wait for the API server, and its connections are limited too."""
GROUP_CONCURRENCY = 8
"""The number of concurrent reconciles in one namespace."""
FIRST_BACKOFF, MAX_BACKOFF = 0.2, 30.0
"""In seconds, doubled with each consecutive failure. The maximum bounds the delay after the cluster has recovered."""


def backoff(failures: int, jitter: float, limit: float = MAX_BACKOFF) -> float:
    """Return the delay in seconds after `failures` consecutive failures.

    `jitter` in [0, 1) selects 50 to 100 % of it.
    """
    full = min(limit, FIRST_BACKOFF * 2.0 ** min(failures - 1, 20))
    return full * (0.5 + jitter / 2)


@dataclass(frozen=True, slots=True)
class ReconcileResult:
    """The outcome ("success", "error" or "exception") of one reconcile, and its queue and run times in seconds."""

    outcome: str
    waited: float
    duration: float


class WorkQueue[K: Hashable]:
    """Calls `handle` for each added key.

    Args:
        handle: Processes a key and returns the seconds until it should be processed again, or None.
        on_add: Called when a key is queued.
        on_handled: Called after each call of `handle`.
        context: Returns a context manager that surrounds `handle`, for example to add log fields.
        get_group: Returns the group of a key.
        concurrency: The number of keys that are processed at once.
        group_concurrency: The same limit for the keys of one group.
        delay: Returns the retry delay in seconds for a number of consecutive failures.
        clock: A monotonic clock.
    """

    def __init__(
        self,
        handle: Callable[[K], Awaitable[float | None]],
        *,
        on_add: Callable[[], None] = lambda: None,
        on_handled: Callable[[ReconcileResult], None] = lambda result: None,
        context: Callable[[K], AbstractContextManager[None]] = lambda key: nullcontext(),
        get_group: Callable[[K], str] = lambda key: "",
        concurrency: int = CONCURRENCY,
        group_concurrency: int = GROUP_CONCURRENCY,
        delay: Callable[[int], float] = lambda failures: backoff(failures, random.random()),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._handle = handle
        self._on_add = on_add
        self._on_handled = on_handled
        self._context = context
        self._get_group = get_group
        self._concurrency = concurrency
        self._group_concurrency = group_concurrency
        self._delay = delay
        self._clock = clock
        self._queues: dict[str, deque[K]] = {}
        """The queued keys by group. The group whose last turn was longest ago comes first."""
        self._changed = asyncio.Event()
        self._waiting: dict[K, float] = {}
        self._running: dict[K, float] = {}
        self._dirty: set[K] = set()
        self._timers: dict[K, asyncio.TimerHandle] = {}
        self._failures: dict[K, int] = {}

    @property
    def depth(self) -> int:
        """The number of queued keys."""
        return len(self._waiting)

    @property
    def oldest_seconds(self) -> float:
        """The longest time for which a key has been queued or in progress."""
        now = self._clock()
        return now - min((*self._waiting.values(), *self._running.values()), default=now)

    @property
    def stuck_seconds(self) -> float:
        """The longest time for which a key has been in progress, or queued while none is in progress.

        Unlike `oldest_seconds`, it does not grow with the backlog of a group.
        """
        now = self._clock()
        return now - min((self._running or self._waiting).values(), default=now)

    def add(self, key: K) -> None:
        """Queue a key, or mark it as dirty if it is in progress or backing off."""
        if key in self._running or key in self._failures:
            self._dirty.add(key)
        else:
            self._enqueue(key)

    def reset_wait_times(self) -> None:
        """Restart the wait times. A new leader's keys may have been queued for days while it was a follower."""
        self._waiting = dict.fromkeys(self._waiting, self._clock())

    async def run(self) -> None:
        """Process keys until cancelled."""
        async with asyncio.TaskGroup() as workers:
            while True:
                self._changed.clear()
                while (key := self._take_next()) is not None:
                    self._running[key] = self._clock()
                    self._cancel_timer(key)
                    workers.create_task(self._work(key, self._waiting.pop(key)), name="queue worker")
                await self._changed.wait()

    def _take_next(self) -> K | None:
        """Remove and return the key whose turn it is, or return None if no key may start now."""
        if not self._queues or len(self._running) >= self._concurrency:
            return None
        busy = Counter(map(self._get_group, self._running))
        group = min(self._queues, key=lambda name: busy.get(name, 0))
        if busy[group] >= self._group_concurrency:
            return None
        keys = self._queues.pop(group)
        if len(keys) > 1:
            self._queues[group] = keys
        return keys.popleft()

    async def _work(self, key: K, added: float) -> None:
        with self._context(key):
            await self._process(key, added)

    async def _process(self, key: K, added: float) -> None:
        started = self._running[key]
        self._dirty.discard(key)
        outcome = "success"
        requeue_after = None
        try:
            requeue_after = await self._handle(key)
            self._failures.pop(key, None)
        except ClusterError as error:
            requeue_after = self._record_failure(key, error.retry_after)
            outcome = "error"
            logger.warning("reconcile failed, retrying in %.1f s: %s", requeue_after, error)
        except Exception:  # A bug that affects one job must not stop the others.
            requeue_after = self._record_failure(key, None)
            outcome = "exception"
            logger.exception("reconcile failed with an unexpected error, retrying in %.1f s", requeue_after)
        finally:
            del self._running[key]
            self._changed.set()
        self._on_handled(ReconcileResult(outcome, started - added, self._clock() - started))
        self._schedule_next(key, requeue_after)

    def _record_failure(self, key: K, retry_after: float | None) -> float:
        self._failures[key] = self._failures.get(key, 0) + 1
        return max(self._delay(self._failures[key]), retry_after or 0.0)

    def _schedule_next(self, key: K, requeue_after: float | None) -> None:
        if key in self._dirty and key not in self._failures:
            self._enqueue(key)
        elif requeue_after is not None:
            self._timers[key] = asyncio.get_running_loop().call_later(max(0.0, requeue_after), self._on_timer, key)

    def _on_timer(self, key: K) -> None:
        self._timers.pop(key, None)
        self._enqueue(key)

    def _enqueue(self, key: K) -> None:
        if key not in self._waiting:
            self._on_add()
            self._waiting[key] = self._clock()
            self._queues.setdefault(self._get_group(key), deque()).append(key)
            self._changed.set()

    def _cancel_timer(self, key: K) -> None:
        if (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()
