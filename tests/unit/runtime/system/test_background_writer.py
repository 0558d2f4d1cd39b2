"""Tests that background writes run in order and that a hung disk does not block the caller."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from disttrain_runtime.system import background_writer
from disttrain_runtime.system.background_writer import BackgroundWriter


@pytest.fixture
def disk() -> Iterator[threading.Event]:
    """Return an event that simulates a disk, which hangs until the event is set."""
    event = threading.Event()
    yield event
    event.set()


def test_writes_run_in_order() -> None:
    done: list[int] = []
    writer = BackgroundWriter()
    for number in range(100):
        assert writer.submit(lambda n=number: done.append(n))  # type: ignore[misc]
    assert writer.wait() and done == list(range(100))


def test_thread_starts_lazily() -> None:
    before = threading.active_count()
    assert BackgroundWriter().wait()
    assert threading.active_count() == before


def test_wait_times_out_once(monkeypatch: pytest.MonkeyPatch, disk: threading.Event) -> None:
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 0.2)
    now = [0.0]
    writer, done = BackgroundWriter(lambda: now[0]), []
    writer.submit(disk.wait)
    writer.submit(lambda: done.append("behind it"))
    now[0] = 0.2
    assert not writer.wait(), "the timeout has passed"
    assert not writer.wait(), "later calls return at once"
    disk.set()
    now[0] = 0.0  # Turn back the clock, so that the next wait does not time out.
    assert writer.wait() and done == ["behind it"]


def test_full_queue_rejects_writes(monkeypatch: pytest.MonkeyPatch, disk: threading.Event) -> None:
    monkeypatch.setattr(background_writer, "MAX_PENDING", 2)
    writer = BackgroundWriter()
    assert writer.submit(disk.wait) and writer.submit(lambda: None)
    assert not writer.submit(lambda: None)


def test_error_is_raised_once_in_caller(disk: threading.Event) -> None:
    writer, done = BackgroundWriter(), []

    def fails() -> None:
        disk.wait()
        raise ValueError("overtaken")

    writer.submit(fails)
    writer.submit(lambda: done.append("dropped"))
    disk.set()
    with pytest.raises(ValueError, match="overtaken"):
        writer.wait()
    assert writer.wait() and done == []
