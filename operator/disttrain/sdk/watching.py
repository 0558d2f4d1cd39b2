"""A Kubernetes list-and-watch loop that survives disconnects.

When the watch is interrupted or expires, the objects are listed again and compared with the last known state. A lost
connection therefore never hides the current state, and objects that disappeared in between are reported as deleted.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from disttrain.sdk import errors
from disttrain.sdk.transport import Lines, Request, Transport

Raw = dict[str, Any]
SERVER_SECONDS = 300
"""The server-side timeout of one watch request."""
RETRY_SECONDS = (0.2, 0.5, 1.0, 2.0, 5.0)
"""Delays between attempts while the API server is unavailable. The last delay repeats."""
RETRY_TIMEOUT_SECONDS = 60.0
"""The watch raises an error once the API server has been unavailable for this long."""


class Change(StrEnum):
    """The type of a watch event."""

    UPDATED = "updated"
    """The object existed when the watch started, or was added or modified."""
    DELETED = "deleted"


@dataclass(frozen=True, slots=True)
class WatchEvent:
    """A change to one object, with the object's last known state."""

    change: Change
    raw: Raw


class Watch:
    """An iterable of `WatchEvent`s for a collection. `close` stops it from any thread."""

    def __init__(
        self, transport: Transport, path: str, query: Mapping[str, str] | None = None, known: Iterable[Raw] = ()
    ) -> None:
        """Prepare the watch. No request is sent until iteration begins.

        Args:
            transport: The connection to the API server.
            path: The API path of the collection.
            query: Label or field selectors.
            known: Objects that the caller already has. They are reported only when they change or are deleted.
        """
        self._transport = transport
        self._path = path
        self._query = dict(query or {})
        self._stop = threading.Event()
        self._lines: Lines | None = None
        self._known: dict[str, Raw] = {raw["metadata"]["uid"]: raw for raw in known}

    def close(self) -> None:
        """Stop the iteration."""
        self._stop.set()
        if self._lines is not None:
            self._lines.close()

    def __iter__(self) -> Iterator[WatchEvent]:
        failures = 0
        unavailable_since = 0.0
        while not self._stop.is_set():
            try:
                version = yield from self._list()
                failures = 0
                yield from self._follow(version)
            except errors.Unreachable, errors.Busy:
                if not failures:  # The server may have been available until just now.
                    unavailable_since = time.monotonic()
                if time.monotonic() - unavailable_since > RETRY_TIMEOUT_SECONDS:
                    raise
                self._stop.wait(RETRY_SECONDS[min(failures, len(RETRY_SECONDS) - 1)])
                failures += 1

    def _list(self) -> Generator[WatchEvent, None, str]:
        body = self._transport.send(Request(method="GET", path=self._path, query=self._query)).body
        items = {item["metadata"]["uid"]: item for item in body.get("items") or ()}
        for uid in [u for u in self._known if u not in items]:
            yield WatchEvent(Change.DELETED, self._known.pop(uid))
        for uid, item in items.items():
            if self._version(self._known.get(uid)) != self._version(item):
                self._known[uid] = item
                yield WatchEvent(Change.UPDATED, item)
        return str(body["metadata"]["resourceVersion"])

    def _follow(self, version: str) -> Iterator[WatchEvent]:
        """Yield events until the server closes the watch or reports it as expired. The caller then lists again."""
        watch_query = {
            "watch": "1",
            "resourceVersion": version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(SERVER_SECONDS),
        }
        self._lines = self._transport.stream(Request(method="GET", path=self._path, query=self._query | watch_query))
        if self._stop.is_set():  # The watch was closed during the request.
            self._lines.close()
        try:
            for line in self._lines:
                event = json.loads(line)
                kind = event["type"]
                item = event["object"]
                if kind == "ERROR":
                    return
                if kind == "BOOKMARK":
                    continue
                yield self._record_event(kind, item)
        finally:
            self._lines.close()

    def _record_event(self, kind: str, item: Raw) -> WatchEvent:
        if kind == "DELETED":
            self._known.pop(item["metadata"]["uid"], None)
            return WatchEvent(Change.DELETED, item)
        self._known[item["metadata"]["uid"]] = item
        return WatchEvent(Change.UPDATED, item)

    @staticmethod
    def _version(item: Raw | None) -> str | None:
        return item["metadata"].get("resourceVersion") if item is not None else None
