"""Follows the batches that a thread of the program takes from a loader and passes on through a `queue.Queue`.

```python
batches = queue.Queue(maxsize=4)
threading.Thread(target=lambda: [batches.put(batch) for batch in loader], daemon=True).start()
for step in range(len(loader)):
    train_step(batches.get())
```

The thread is ahead by an unknown number of batches, so its position is the number of items that the main thread has
taken from the queue. A new process takes as many. Meanwhile the thread gets placeholders, up to a recorded position of
its loaders that is shortly before the last of these items.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import Empty, Queue
from typing import Any, Protocol

from torch import Tensor

from disttrain_runtime.errors import PositionError
from disttrain_runtime.integrations.loops.position import FeedMark, FeedPosition, LoaderPosition, QueuePosition
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.data.digests import BatchDigests
from disttrain_runtime.recovery.state.rank_state import capture_rng
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.pytree import tree_leaves

_MARK_CALLS = 4
"""How many calls of a thread's loaders lie between two records of their position."""
_MAX_MARKS = 64
_MAX_LOADERS = 4
"""A thread that uses more creates them as it goes, and must be able to free them."""
_REAL_ITEMS = 2
"""How many of the last items are not made from placeholders, because their reader may be ahead too."""
_PAUSE_SECONDS = 2.0
"""How long to wait for a thread that may itself be waiting for the main thread."""
_IDLE_SECONDS = 60.0
_POLL_SECONDS = 0.1

_local = threading.local()
_feeds: weakref.WeakKeyDictionary[Queue[Any], Feed] = weakref.WeakKeyDictionary()
_paused: set[Producer] = set()

_QUEUE = Patch("queue:Queue.{put, get}", feature=Feature.LOOPS, scope=Scope.PROCESS)


class LoaderPositions(Protocol):
    """The loaders that one thread uses."""

    def capture_loaders(self) -> list[LoaderPosition]:
        """Return the position of each."""

    def replay_loaders(self, saved: list[LoaderPosition], checks: RecoveryChecks, on_item: Callable[[], None]) -> None:
        """Let them yield placeholders up to the result of `capture_loaders`."""


def install(claim: Callable[[Feed], bool]) -> None:
    """Count the items of the queues that such threads fill.

    Args:
        claim: Runs when the main thread has taken an item, and returns whether an iterator with a cursor did that.
    """

    def count_put(put: Handler, queue: Queue[Any], *args: Any, **options: Any) -> None:
        producer = getattr(_local, "producer", None)
        feed = producer.attach(queue) if producer is not None and not producer.is_loading else None
        put(queue, *args, **options)
        if feed is not None:
            feed.puts += 1

    def count_get(get: Handler, queue: Queue[Any], *args: Any, **options: Any) -> Any:
        item = get(queue, *args, **options)
        if _feeds and (feed := _feeds.get(queue)) and threading.current_thread() is threading.main_thread():
            feed.count_item(item, claim)
        return item

    _QUEUE.install(count_put, name="put")
    _QUEUE.install(count_get, name="get")


def find_feed(value: Any) -> Feed | None:
    """Return the feed of a queue from which the main thread has taken the batches of one other thread."""
    feed = _feeds.get(value) if issubclass(type(value), Queue) else None
    return feed if feed is not None and feed.has_batches and not feed.is_shared else None


def get_positions() -> Any:
    """Return the `LoaderPositions` of this thread, or None unless it fills a queue."""
    producer = getattr(_local, "producer", None)
    return _local.positions if producer is not None and producer.feeds else None


@contextmanager
def call_loader(create_positions: Callable[[], LoaderPositions]) -> Iterator[None]:
    """Let a thread other than the main one begin a pass or take a batch."""
    if not hasattr(_local, "producer"):
        _local.positions = create_positions()  # Only the thread owns them, so that its loaders end with it.
        _local.producer = Producer(_local.positions)
    if _local.producer.is_loading:
        yield
    else:
        with _local.producer.call():
            yield


def resume_all() -> None:
    """Let the paused threads go on."""
    while _paused:
        _paused.pop().set_limit(math.inf)


class Producer:
    """A thread that calls data loaders.

    Attributes:
        calls: How often it has begun a pass or asked for a batch.
        draws_numbers: Whether the global generators have changed while it loaded one of its first batches.
        num_read_feeds: From how many of its queues the main thread has taken batches.
    """

    def __init__(self, positions: LoaderPositions) -> None:
        self.get_positions = weakref.ref(positions)
        self.feeds: weakref.WeakSet[Feed] = weakref.WeakSet()
        self.calls = self.num_read_feeds = 0
        self.is_loading = self.draws_numbers = False
        self._limit = math.inf
        self._changed = threading.Condition()

    def attach(self, queue: Queue[Any]) -> Feed:
        """Return the feed of a queue into which the thread is about to put an item."""
        earlier = _feeds.get(queue)
        if earlier is not None and (earlier.producer is self or earlier.is_shared):
            return earlier
        if earlier is not None and earlier.producer.get_positions() is not None:
            earlier.is_shared = True
            return earlier
        feed = _feeds[queue] = Feed(self, queue.qsize())
        self.feeds.add(feed)
        return feed

    @contextmanager
    def call(self) -> Iterator[None]:
        """Wait while the thread is paused, and count one call of a loader."""
        with self._changed:
            self._changed.wait_for(lambda: self.calls < self._limit)
            self.calls += 1
            self.is_loading = True
        try:
            if self.calls % _MARK_CALLS == 0:
                self._add_marks()
            rng = capture_rng() if self.calls == 3 else None  # The first two calls draw the seeds of a pass.
            yield
            self.draws_numbers |= rng is not None and rng != capture_rng()
        finally:
            with self._changed:
                self.is_loading = False
                self._changed.notify_all()

    def _add_marks(self) -> None:
        positions = get_positions()
        loaders = positions.capture_loaders() if positions is not None else []
        if len(loaders) > _MAX_LOADERS:
            _local.positions = None
        if loaders:
            for feed in self.feeds:
                feed.add_mark(FeedMark(calls=self.calls - 1, puts=feed.puts, loaders=loaders))

    def set_limit(self, calls: float) -> None:
        """Let the thread wait when it has made this many calls."""
        with self._changed:
            self._limit = calls
            self._changed.notify_all()

    def pause(self, timeout: float | None = _PAUSE_SECONDS) -> None:
        """Keep the thread from loading until `resume_all`, because that may draw from the global generators."""
        _paused.add(self)
        with self._changed:
            self._limit = 0
            self._changed.wait_for(lambda: not self.is_loading, timeout)

    def wait_for_limit(self, on_item: Callable[[], None]) -> None:
        """Wait until the thread has reached its limit, or does not go on."""
        with self._changed:
            while self.is_loading or self.calls < self._limit:
                if self._changed.wait(_PAUSE_SECONDS):
                    on_item()
                elif not self.is_loading:
                    return


class Feed:
    """The items that one thread puts into one queue.

    Attributes:
        puts: Their number.
        gets: How many of them the main thread has taken.
        is_shared: Whether another thread also fills the queue, so that the order is not reproducible.
    """

    def __init__(self, producer: Producer, num_earlier_items: int) -> None:
        self.producer = producer
        self.puts = 0
        self.gets = -num_earlier_items
        self.has_batches = self.is_shared = False
        self.digests: BatchDigests | None = None
        self._marks: deque[FeedMark] = deque()
        self._passed_mark: FeedMark | None = None

    def add_mark(self, mark: FeedMark) -> None:
        """Keep a position of the loaders until the main thread has passed a later one."""
        if len(self._marks) < _MAX_MARKS:
            self._marks.append(mark)

    def count_item(self, item: object, claim: Callable[[Feed], bool]) -> None:
        """Count an item that the main thread has taken."""
        self.gets += 1
        if not self.has_batches and any(isinstance(part, Tensor) for part in tree_leaves(item)):
            self.has_batches = True
            self.producer.num_read_feeds += 1
        self.digests = BatchDigests(item) if self.has_batches and not claim(self) else None
        while self._marks and self._marks[0].puts + _REAL_ITEMS <= self.gets:
            self._passed_mark = self._marks.popleft()

    def capture(self) -> FeedPosition:
        """Return the position. The thread should be paused."""
        # A thread that has served earlier epochs through other queues makes fewer calls in a new process.
        is_comparable = self.producer.num_read_feeds == 1 and not self.is_shared
        return FeedPosition(
            gets=self.gets,
            digests=self.digests.read() if self.digests is not None else {},
            calls=self.producer.calls if is_comparable else None,
            mark=self._passed_mark if is_comparable else None,
        )

    def begin_seek(self, position: FeedPosition, checks: RecoveryChecks, on_item: Callable[[], None]) -> None:
        """Let the thread run as far as it had at `capture`, without loading the batches from long before."""
        if position.calls is None:
            return
        producer, mark = self.producer, position.mark
        producer.pause(timeout=None)
        if producer.calls < min(_MARK_CALLS, position.calls):  # Its loaders are known only after its first item.
            producer.set_limit(producer.calls + 1)
            producer.wait_for_limit(on_item)
        if mark is not None and producer.calls < mark.calls and (positions := producer.get_positions()) is not None:
            positions.replay_loaders(mark.loaders, checks, on_item)
            self.add_mark(mark)
        producer.set_limit(position.calls)

    def end_seek(self, position: FeedPosition, checks: RecoveryChecks, on_item: Callable[[], None]) -> None:
        """Wait for the thread after the items have been taken. It stays paused."""
        if position.calls is not None:
            self.producer.wait_for_limit(on_item)
        if self.producer.draws_numbers and self.producer.calls != position.calls:
            checks.add_unchecked("the random numbers that a thread draws while it loads batches")


def capture_queue(queue: Queue[Any]) -> QueuePosition:
    """Return the position of a queue that has a feed."""
    feed = _feeds[queue]
    return QueuePosition(feed=feed.capture(), calls_task_done=queue.unfinished_tasks < feed.puts)


def seek_queue(
    name: str, queue: Queue[Any], saved: QueuePosition, checks: RecoveryChecks, on_item: Callable[[], None]
) -> None:
    """Take items from a queue up to the result of `capture_queue`.

    Raises:
        PositionError: Its thread does not supply them.
    """
    position = saved.feed

    def take_until(count: int) -> None:
        active_at = time.monotonic()
        while (feed := _feeds.get(queue)) is None or feed.gets < count:
            try:
                queue.get(timeout=_POLL_SECONDS)
            except Empty:
                if feed is not None and feed.producer.is_loading:
                    active_at = time.monotonic()
                elif time.monotonic() - active_at > _IDLE_SECONDS:
                    raise PositionError(
                        f"{name} does not get item {position.gets} again, at which training had stopped. Let its "
                        "thread fill it without waiting for the loop"
                    ) from None
            else:
                active_at = time.monotonic()
                if saved.calls_task_done:
                    queue.task_done()
                on_item()

    take_until(1)
    feed = _feeds[queue]
    feed.begin_seek(position, checks, on_item)
    take_until(position.gets)
    feed.end_seek(position, checks, on_item)
    if feed.gets != position.gets or position.digests not in ({}, feed.capture().digests):
        lost = f"the position of {name} (item {position.gets} differs when it is repeated)"
        checks.add_not_restored(lost, Check.DATA_POSITION)
    elif position.digests:
        checks.add_passed(Check.DATA_POSITION)
