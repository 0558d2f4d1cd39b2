"""An in-memory `kinds.Api` with resource versions, preconditions, garbage collection and injectable write faults.

Watch events are queued until a test delivers them, so that the cache can lag.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from disttrain_contract import labels
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.errors import AlreadyExists, ClusterError, Conflict, NoResponse, NotFound
from disttrain_operator.kube.kinds import CLAIMS, EVENTS, JOBS, PODS, Kind, ObjectVersion, Raw

ObjectKey = tuple[str, str, str]
CREATED = "2030-01-01T00:00:00Z"


class Crash(BaseException):
    """Simulates the death of the operator process at this point."""


@dataclass(frozen=True)
class Write:
    """A write request that the operator has sent."""

    verb: str
    kind: str
    name: str


Fault = Callable[[int, Write, Callable[[], Raw | None]], Raw | None]
"""Intercepts a write.

It gets the write's number, the write and a function that applies it, and may raise at any point.
"""


def no_fault(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    return do()


def crash_before(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    raise Crash


def crash_after(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    do()
    raise Crash


def reply_lost(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    do()
    raise NoResponse(f"{write}: no reply")


def done_but_failed(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    """Apply the write but respond with an error, as when the API server fails after etcd has stored it."""
    do()
    raise ClusterError(f"{write}: internal error", code=500)


def not_arrived(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    raise NoResponse(f"{write}: no connection")


@dataclass
class FakeKube:
    """The fake API server. `fault` intercepts every write, and `watch_events` has the undelivered events in order."""

    fault: Fault = no_fault
    objects: dict[ObjectKey, Raw] = field(default_factory=dict)
    watch_events: list[tuple[str, Raw]] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    version: int = 100
    uids: int = 0

    # The Api protocol
    async def get(self, kind: Kind, namespace: str, name: str) -> Raw:
        return copied(self._find(kind, namespace, name))

    async def create(self, kind: Kind, body: Raw) -> Raw:
        return self._write("create", kind, body["metadata"]["name"], lambda: self._create(kind, body)) or {}

    async def replace(self, kind: Kind, body: Raw, sub: str | None = None) -> Raw:
        return self._write("update", kind, body["metadata"]["name"], lambda: self._replace(kind, body, sub)) or {}

    async def delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None = None) -> Raw | None:
        return self._write("delete", kind, name, lambda: self._delete(kind, namespace, name, uid, grace))

    async def list_metadata(
        self, kind: Kind, namespace: str | None, selector: str = ""
    ) -> AsyncIterator[ObjectVersion]:
        for (plural, object_namespace, name), obj in list(self.objects.items()):
            object_labels = obj["metadata"].get("labels", {})
            if (
                plural == kind.plural
                and namespace in (None, object_namespace)
                and (not selector or selector in object_labels)
            ):
                yield ObjectVersion(object_namespace, name, obj["metadata"]["uid"], obj["metadata"]["resourceVersion"])

    async def list_objects(self, kind: Kind, namespace: str | None, query: Mapping[str, str]) -> AsyncIterator[Raw]:
        """List objects. Selectors are not supported, so a query fails if there is any object to filter."""
        async for version in self.list_metadata(kind, namespace):
            assert not query, query
            yield await self.get(kind, version.namespace, version.name)

    # Helpers for tests
    def put(self, kind: Kind, body: Raw) -> Raw:
        """Create an object as another client would. The write is neither intercepted nor recorded."""
        return self._create(kind, body)

    def change(self, kind: Kind, namespace: str, name: str, edit: Callable[[Raw], None]) -> Raw:
        """Modify an object as another client would."""
        obj = self._find(kind, namespace, name)
        edit(obj)
        return self._store(kind, obj, "MODIFIED")

    def remove(self, kind: Kind, namespace: str, name: str) -> None:
        """Delete an object and its dependents immediately."""
        obj = self.objects.pop((kind.plural, namespace, name))
        self.watch_events.append(("DELETED", self._bump_version(obj)))
        for (plural, object_namespace, child), other in list(self.objects.items()):
            owners = [o["uid"] for o in other["metadata"].get("ownerReferences", [])]
            if obj["metadata"]["uid"] in owners:
                self.remove(Kind("", plural), object_namespace, child)

    def named(self, kind: Kind, namespace: str = "team") -> dict[str, Raw]:
        """Return the objects of a kind by name."""
        return {
            n: obj
            for (plural, object_namespace, n), obj in self.objects.items()
            if (plural, object_namespace) == (kind.plural, namespace)
        }

    def deliver(self, cache: Cache, count: int | None = None) -> set[Key]:
        """Apply the first `count` watch events, or all, to the cache. Return the keys that would be queued."""
        queued: set[Key] = set()
        for kind, obj in self.watch_events[:count]:
            queued |= apply_watch_event(cache, kind, obj)
        del self.watch_events[:count]
        return queued

    # Internals
    def _write(self, verb: str, kind: Kind, name: str, do: Callable[[], Raw | None]) -> Raw | None:
        write = Write(verb, kind.plural, name)
        number = len(self.writes)
        self.writes.append(write)
        reply = self.fault(number, write, do)
        return copied(reply)

    def _find(self, kind: Kind, namespace: str, name: str) -> Raw:
        try:
            return self.objects[kind.plural, namespace, name]
        except KeyError:
            raise NotFound(f"{kind.plural} {name} not found", code=404) from None

    def _create(self, kind: Kind, body: Raw) -> Raw:
        created: Raw = copied(body)
        meta = created["metadata"]
        key = (kind.plural, meta.get("namespace", ""), meta["name"])
        if key in self.objects:
            raise AlreadyExists(f"{kind.plural} {meta['name']} already exists", code=409)
        self.uids += 1
        meta.setdefault("uid", f"{kind.plural}-{self.uids}")
        meta.setdefault("creationTimestamp", CREATED)
        if kind == PODS:
            created.setdefault("status", {"phase": "Pending"})
        if kind == CLAIMS:
            created["status"] = {"phase": "Bound", "capacity": created["spec"]["resources"]["requests"]}
        return self._store(kind, created, "ADDED")

    def _replace(self, kind: Kind, body: Raw, sub: str | None) -> Raw:
        meta = body["metadata"]
        obj = self._find(kind, meta["namespace"], meta["name"])
        if meta.get("resourceVersion") not in (None, obj["metadata"]["resourceVersion"]):
            raise Conflict(f"{meta['name']}: the object has been modified", code=409)
        if meta.get("uid") not in (None, obj["metadata"]["uid"]):
            raise Conflict(f"{meta['name']}: another UID", code=409)
        section = "status" if sub == "status" else "spec"
        metadata = {name: meta[name] for name in ("labels", "finalizers") if name in meta and sub is None}
        if obj.get(section) == body.get(section) and metadata.items() <= obj["metadata"].items():
            return obj
        obj["metadata"] |= copied(metadata)
        obj[section] = copied(body.get(section))
        return self._store(kind, obj, "MODIFIED")

    def _delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None) -> Raw | None:
        obj = self._find(kind, namespace, name)
        if obj["metadata"]["uid"] != uid:
            raise Conflict(f"{name}: another UID", code=409)
        if kind == PODS and grace != 0:
            if "deletionTimestamp" in obj["metadata"]:
                return obj
            obj["metadata"]["deletionTimestamp"] = CREATED
            return self._store(kind, obj, "MODIFIED")
        self.remove(kind, namespace, name)
        return None

    def _store(self, kind: Kind, obj: Raw, event_type: str) -> Raw:
        meta = obj["metadata"]
        self.objects[kind.plural, meta.get("namespace", ""), meta["name"]] = self._bump_version(obj)
        if kind in (JOBS, PODS) and (kind == JOBS or labels.JOB in meta.get("labels", {})):
            self.watch_events.append((event_type, copied(obj)))
        return obj

    def _bump_version(self, obj: Raw) -> Raw:
        self.version += 1
        obj["metadata"]["resourceVersion"] = str(self.version)
        return obj

    @property
    def events(self) -> list[Raw]:
        return list(self.named(EVENTS).values())


def copied(obj: Any) -> Any:
    """Return a copy through JSON, which is ten times faster than `copy.deepcopy`."""
    return json.loads(json.dumps(obj))


def apply_watch_event(cache: Cache, kind: str, obj: Raw) -> set[Key]:
    """Apply one watch event to the cache as the handlers do, and return the keys that would be queued."""
    meta: dict[str, Any] = obj["metadata"]
    if obj["kind"] == labels.KIND:
        key = (meta["namespace"], meta["name"])
        if kind == "DELETED":
            cache.delete_job(meta["uid"])
        else:
            cache.update_job(copied(obj))
        return {key}
    if obj["kind"] != "Pod":
        return set()
    owner = cache.delete_pod(meta["uid"]) if kind == "DELETED" else cache.update_pod(copied(obj))
    return {owner} if owner is not None else set()
