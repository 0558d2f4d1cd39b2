"""Merge several blocking iterables, such as watches and log streams, using one thread each and a shared queue."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from typing import Protocol


class Source[S](Protocol):
    """An iterable that can be stopped from another thread."""

    def __iter__(self) -> Iterator[S]: ...

    def close(self) -> None:
        """Stop the iteration."""


class _End:
    """Marks the end of a source, with its exception if it failed."""

    def __init__(self, error: BaseException | None) -> None:
        self.error = error


class MergedStream[T]:
    """The items of several sources, in order of arrival."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[tuple[T] | _End] = queue.SimpleQueue()
        self._closers: list[Callable[[], None]] = []
        self._open = 0
        self._closed = False

    @property
    def open_sources(self) -> int:
        """The number of sources that have not ended."""
        return self._open

    def add[S](self, source: Source[S], convert: Callable[[S], T]) -> None:
        """Start reading a source in a new thread, passing its items through `convert`. May be called during `read`."""
        self._open += 1
        self._closers.append(source.close)
        threading.Thread(target=self._pump, args=(source, convert), daemon=True).start()

    def read(self, tick: float | None = None) -> Iterator[T | None]:
        """Yield items until all sources have ended, and None after every `tick` seconds without an item.

        If a source raises an exception, the other sources are closed and the exception is raised here.
        """
        try:
            while self._open:
                try:
                    item = self._queue.get(timeout=tick)
                except queue.Empty:
                    yield None
                    continue
                if not isinstance(item, _End):
                    yield item[0]
                    continue
                self._open -= 1
                if item.error is not None:
                    raise item.error
        finally:
            self.close()

    def close(self) -> None:
        """Close all sources. Their threads exit once their connections are closed."""
        self._closed = True
        for close in self._closers:
            close()

    def _pump[S](self, source: Source[S], convert: Callable[[S], T]) -> None:
        error: BaseException | None = None
        try:
            for item in source:
                if self._closed:
                    break
                self._queue.put((convert(item),))
        except BaseException as caught:  # Raised again in the reader's thread.
            error = caught
        self._queue.put(_End(error))
