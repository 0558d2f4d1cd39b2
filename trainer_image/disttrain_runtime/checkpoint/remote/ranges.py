"""Reads a large object in ranges over several connections, and yields its bytes in order. `Store.read` calls it.

One connection to S3 gives about 90 MB/s. obstore's own `get_ranges` returns only when it has all ranges in memory.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")

MAX_RANGES_AHEAD = 12
"""The ranges that all readers of a process together may hold in memory, besides one for each reader."""
_slots = threading.BoundedSemaphore(MAX_RANGES_AHEAD)


def read_in_order(read: Callable[[int], T], starts: Sequence[int]) -> Iterator[T]:
    """Yield `read(start)` for each start, while threads read the following ones."""
    waiting = deque(starts)
    running: deque[Future[T]] = deque()
    slots = 0
    pool = ThreadPoolExecutor(MAX_RANGES_AHEAD + 1, thread_name_prefix="download")
    try:
        while waiting or running:
            while slots < len(waiting) + len(running) - 1 and _slots.acquire(blocking=False):
                slots += 1
            while waiting and len(running) <= slots:
                running.append(pool.submit(read, waiting.popleft()))
            yield running.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        for _ in range(slots):
            _slots.release()
