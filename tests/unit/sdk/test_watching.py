"""Tests for watches that are disconnected or expire, and for `Client.watch`."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import psutil
import pytest

from disttrain.sdk import Client, JobDeleted, JobUpdated, Unreachable, watching
from disttrain.sdk.connection import connect
from disttrain.sdk.updates import EventOccurred
from disttrain.sdk.watching import Change, Watch, WatchEvent
from support.api_objects import event, job, pod
from support.apiserver_errors import status_body
from support.fakes.api import JOBS, FakeApi, until

JOBS_PATH = "/apis/disttrain.dev/v1alpha1/namespaces/ml/disttrainjobs"


@pytest.fixture
def watch(api: FakeApi, config: object, monkeypatch: pytest.MonkeyPatch) -> Iterator[Watch]:
    monkeypatch.setattr(watching, "RETRY_SECONDS", (0.05,))
    transport, _ = connect(str(config))
    job_watch = Watch(transport, JOBS_PATH)
    yield job_watch
    job_watch.close()


def collect(watch: Watch) -> list[tuple[Change, str, int]]:
    """Read the watch in a background thread, collecting (change, name, workers) tuples."""
    seen: list[tuple[Change, str, int]] = []

    def run() -> None:
        for watch_event in watch:
            seen.append((watch_event.change, watch_event.raw["metadata"]["name"], watch_event.raw["spec"]["workers"]))

    threading.Thread(target=run, daemon=True).start()
    return seen


def watches(api: FakeApi) -> int:
    return sum(1 for method, _, query in api.requests if query.get("watch"))


def test_yields_existing_objects_then_changes(api: FakeApi, watch: Watch) -> None:
    api.put(JOBS, job("a"))
    seen = collect(watch)
    until(lambda: watches(api))
    api.put(JOBS, job("a", workers=4))
    api.remove(JOBS, "a")
    until(lambda: len(seen) == 3)
    assert seen == [(Change.UPDATED, "a", 3), (Change.UPDATED, "a", 4), (Change.DELETED, "a", 4)]


def test_changes_during_disconnect_are_yielded_once(api: FakeApi, watch: Watch) -> None:
    api.put(JOBS, job("kept"))
    api.put(JOBS, job("changed"))
    api.put(JOBS, job("deleted"))
    seen = collect(watch)
    until(lambda: watches(api) == 1)
    with api.changed:
        api.disconnect()
        api.put(JOBS, job("changed", workers=9))
        api.remove(JOBS, "deleted")
    until(lambda: watches(api) == 2)
    until(lambda: len(seen) == 5)
    assert sorted(seen[3:]) == [(Change.DELETED, "deleted", 3), (Change.UPDATED, "changed", 9)]


def test_expired_watch_relists(api: FakeApi, watch: Watch) -> None:
    api.put(JOBS, job("a"))
    seen = collect(watch)
    until(lambda: watches(api) == 1)
    api.forget_history()
    until(lambda: watches(api) >= 2)
    api.put(JOBS, job("b"))
    until(lambda: (Change.UPDATED, "b", 3) in seen)
    assert seen.count((Change.UPDATED, "a", 3)) == 1


def test_prolonged_outage_raises(api: FakeApi, watch: Watch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "RETRY_TIMEOUT_SECONDS", 0.2)
    api.stop()
    with pytest.raises(Unreachable):
        list(watch)


def test_long_lived_watch_is_retried(api: FakeApi, watch: Watch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "RETRY_TIMEOUT_SECONDS", 0.2)
    api.put(JOBS, job("a"))
    seen = collect(watch)
    until(lambda: watches(api) == 1)
    time.sleep(0.3)
    api.disconnect()
    api.put(JOBS, job("b"))
    until(lambda: (Change.UPDATED, "b", 3) in seen)


def test_connections_use_keepalive(api: FakeApi, watch: Watch) -> None:
    """A watch only reads, so without keepalive it would never notice a server that lost power."""
    collect(watch)
    until(lambda: watches(api) == 1)
    connections = [
        c for c in psutil.Process().net_connections() if c.raddr and c.raddr.port == int(api.url.rpartition(":")[2])
    ]
    options = []
    for connection in connections:
        with socket.socket(fileno=os.dup(connection.fd)) as copy:
            options.append(copy.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
    assert options and all(options)


def test_close_wakes_reader(api: FakeApi, watch: Watch) -> None:
    ended = threading.Event()

    def run() -> None:
        list(watch)
        ended.set()

    threading.Thread(target=run, daemon=True).start()
    until(lambda: watches(api))
    watch.close()
    assert ended.wait(5)


def test_watch_yields_job_events_and_pod_warnings(api: FakeApi, client: Client) -> None:
    client.submit(job())
    stored_job = api.objects[JOBS, "ml", "mnist"]
    api.put(
        "events",
        event(pod("mnist", 0), "Failed", "from an earlier job of the name", kind="Warning", at="2029-01-01T00:00:00Z"),
    )
    api.put("events", event(pod("mnist-two", 0), "Failed", "of another job", kind="Warning"))
    api.put("events", event(pod("mnist", 0), "Pulled", "not a warning"))
    with closing(client.watch("mnist")) as stream:
        updates: list[object] = [next(stream)]
        api.put("events", event(stored_job, "Accepted", "accepted: 3 workers"))
        api.put("events", event(pod("mnist", 1), "BackOff", "cannot pull", kind="Warning"))
        while sum(isinstance(u, EventOccurred) for u in updates) < 2:
            updates.append(next(stream))
        api.remove(JOBS, "mnist")
        updates += list(stream)
    events = [u.event.message for u in updates if isinstance(u, EventOccurred)]
    assert sorted(events) == ["accepted: 3 workers", "cannot pull"]
    events = [u.event.message for u in updates if isinstance(u, EventOccurred)]
    assert sorted(events) == ["accepted: 3 workers", "cannot pull"] or set(events) <= {
        "accepted: 3 workers",
        "cannot pull",
    }
    assert isinstance(updates[0], JobUpdated) and isinstance(updates[-1], JobDeleted)


def test_watch_works_without_event_permission(api: FakeApi, client: Client) -> None:
    client.submit(job())
    for _ in range(2):
        api.fail("GET", "/events", 403, status_body(403, "Forbidden", "no", kind="events"))
    with closing(client.watch("mnist", tick=0.05)) as stream:
        threading.Timer(0.3, lambda: api.status("mnist", state="Running")).start()
        states = (u.job.state for u in stream if isinstance(u, JobUpdated))
        assert next(s for s in states if s == "Running")


def test_watch_all_yields_every_job(api: FakeApi, client: Client) -> None:
    for name in ("a", "b"):
        client.submit(job(name))
    with closing(client._cluster.watch_all()) as stream:  # type: ignore[type-var]
        first: list[WatchEvent] = list(islice(stream, 2))
    assert {s.raw["metadata"]["name"] for s in first} == {"a", "b"}
