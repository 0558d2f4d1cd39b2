"""Tests for `MergedStream`."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from disttrain.sdk.merging import MergedStream


class Numbers:
    """A source that yields numbers, optionally blocks until it is closed, and then ends or raises."""

    def __init__(self, *numbers: int, then: Exception | None = None, waits: bool = False) -> None:
        self._numbers, self._then, self._waits = numbers, then, waits
        self.closed = threading.Event()

    def __iter__(self) -> Iterator[int]:
        yield from self._numbers
        if self._waits:
            assert self.closed.wait(10)
        if self._then is not None:
            raise self._then

    def close(self) -> None:
        self.closed.set()


def merged(*sources: Numbers) -> MergedStream[int]:
    merge: MergedStream[int] = MergedStream()
    for source in sources:
        merge.add(source, lambda n: n * 10)
    return merge


def test_yields_all_items() -> None:
    assert sorted(n for n in merged(Numbers(1, 2), Numbers(), Numbers(3)).read() if n) == [10, 20, 30]


def test_source_error_is_raised_and_closes_others() -> None:
    quiet = Numbers(waits=True)
    with pytest.raises(ValueError, match="cut"):
        list(merged(Numbers(1, then=ValueError("cut")), quiet).read())
    assert quiet.closed.is_set()


def test_closing_reader_closes_sources() -> None:
    source = Numbers(1, then=ValueError("because it was closed"), waits=True)
    stream = merged(source).read()
    assert next(stream) == 10
    stream.close()  # type: ignore[attr-defined]
    assert source.closed.is_set()


def test_yields_none_when_idle() -> None:
    merge = merged(Numbers(waits=True))
    assert next(merge.read(tick=0.01)) is None
    merge.close()


def test_source_can_be_added_while_reading() -> None:
    merge = merged(Numbers(1))
    items = []
    for n in merge.read():
        items.append(n)
        if n == 10:
            merge.add(Numbers(2), lambda m: m * 10)
    assert items == [10, 20]
