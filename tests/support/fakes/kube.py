"""An API server in memory with resource versions, preconditions, garbage collection, a watch that can lag, and faults.

It implements `kinds.Api`, so that the reconciler runs on it unchanged.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

from disttrain_contract import labels
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.errors import AlreadyExists, ClusterError, Conflict, NotFound, NoResponse
from disttrain_operator.kube.kinds import CLAIMS, EVENTS, JOBS, PODS, Kind, ObjectVersion, Raw

Place = tuple[str, str, str]
CREATED = "2030-01-01T00:00:00Z"


class Crash(BaseException):
    """The operator's process is gone at this very point."""


@dataclass(frozen=True)
class Write:
    """One write that reached the API server."""

    verb: str
    kind: str
    name: str


Fault = Callable[[int, Write, Callable[[], Raw | None]], Raw | None]
"""(number of the write, the write, do it) → the reply; may raise before or after doing it."""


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
    """etcd has it; what came behind that in the API server has not gone well."""
    do()
    raise ClusterError(f"{write}: internal error", code=500)


def not_arrived(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
    raise NoResponse(f"{write}: no connection")


@dataclass
class FakeKube:
    """`fault` sees every write. `told` is what a watch would deliver, in order."""

    fault: Fault = no_fault
    objects: dict[Place, Raw] = field(default_factory=dict)
    told: list[tuple[str, Raw]] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    version: int = 100
    uids: int = 0

    # -- the Api -------------------------------------------------------------------------------------------------
    async def get(self, kind: Kind, namespace: str, name: str) -> Raw:
        return copied(self._find(kind, namespace, name))

    async def create(self, kind: Kind, body: Raw) -> Raw:
        return self._write("create", kind, body["metadata"]["name"], lambda: self._create(kind, body)) or {}

    async def replace(self, kind: Kind, body: Raw, sub: str | None = None) -> Raw:
        return self._write("update", kind, body["metadata"]["name"], lambda: self._replace(kind, body, sub)) or {}

    async def delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None = None) -> Raw | None:
        return self._write("delete", kind, name, lambda: self._delete(kind, namespace, name, uid, grace))

    async def list_metadata(self, kind: Kind, namespace: str | None, selector: str = "") -> AsyncIterator[ObjectVersion]:
        for (plural, where, name), found in list(self.objects.items()):
            marks = found["metadata"].get("labels", {})
            if plural == kind.plural and namespace in (None, where) and (not selector or selector in marks):
                yield ObjectVersion(where, name, found["metadata"]["uid"], found["metadata"]["resourceVersion"])

    # -- for stories ---------------------------------------------------------------------------------------------
    def put(self, kind: Kind, body: Raw) -> Raw:
        """As a user or another controller does it: no fault, no count."""
        return self._create(kind, body)

    def change(self, kind: Kind, namespace: str, name: str, edit: Callable[[Raw], None]) -> Raw:
        """The same, for an object that exists."""
        found = self._find(kind, namespace, name)
        edit(found)
        return self._stored(kind, found, "MODIFIED")

    def remove(self, kind: Kind, namespace: str, name: str) -> None:
        """Gone at once, and what it owns with it."""
        found = self.objects.pop((kind.plural, namespace, name))
        self.told.append(("DELETED", self._stamped(found)))
        for (plural, where, child), other in list(self.objects.items()):
            owners = [o["uid"] for o in other["metadata"].get("ownerReferences", [])]
            if found["metadata"]["uid"] in owners:
                self.remove(Kind("", plural), where, child)

    def named(self, kind: Kind, namespace: str = "team") -> dict[str, Raw]:
        """By name."""
        return {
            n: found
            for (plural, where, n), found in self.objects.items()
            if (plural, where) == (kind.plural, namespace)
        }

    def deliver(self, cache: Cache, count: int | None = None) -> set[Key]:
        """What the watch has to say, to the cache; returns the keys it woke."""
        woken: set[Key] = set()
        for kind, found in self.told[:count]:
            woken |= tell(cache, kind, found)
        del self.told[:count]
        return woken

    # -- within ---------------------------------------------------------------------------------------------------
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
        made: Raw = copied(body)
        meta = made["metadata"]
        place = (kind.plural, meta.get("namespace", ""), meta["name"])
        if place in self.objects:
            raise AlreadyExists(f"{kind.plural} {meta['name']} already exists", code=409)
        self.uids += 1
        meta.setdefault("uid", f"{kind.plural}-{self.uids}")
        meta.setdefault("creationTimestamp", CREATED)
        if kind == PODS:
            made.setdefault("status", {"phase": "Pending"})
        if kind == CLAIMS:
            made["status"] = {"phase": "Bound", "capacity": made["spec"]["resources"]["requests"]}
        return self._stored(kind, made, "ADDED")

    def _replace(self, kind: Kind, body: Raw, sub: str | None) -> Raw:
        meta = body["metadata"]
        found = self._find(kind, meta["namespace"], meta["name"])
        if meta.get("resourceVersion") not in (None, found["metadata"]["resourceVersion"]):
            raise Conflict(f"{meta['name']}: the object has been modified", code=409)
        if meta.get("uid") not in (None, found["metadata"]["uid"]):
            raise Conflict(f"{meta['name']}: another UID", code=409)
        part = "status" if sub == "status" else "spec"
        if found.get(part) == body.get(part):
            return found
        found[part] = copied(body.get(part))
        return self._stored(kind, found, "MODIFIED")

    def _delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None) -> Raw | None:
        found = self._find(kind, namespace, name)
        if found["metadata"]["uid"] != uid:
            raise Conflict(f"{name}: another UID", code=409)
        if kind == PODS and grace != 0:
            if "deletionTimestamp" in found["metadata"]:
                return found
            found["metadata"]["deletionTimestamp"] = CREATED
            return self._stored(kind, found, "MODIFIED")
        self.remove(kind, namespace, name)
        return None

    def _stored(self, kind: Kind, found: Raw, told: str) -> Raw:
        meta = found["metadata"]
        self.objects[kind.plural, meta.get("namespace", ""), meta["name"]] = self._stamped(found)
        if kind in (JOBS, PODS) and (kind == JOBS or labels.JOB in meta.get("labels", {})):
            self.told.append((told, copied(found)))
        return found

    def _stamped(self, found: Raw) -> Raw:
        self.version += 1
        found["metadata"]["resourceVersion"] = str(self.version)
        return found

    @property
    def events(self) -> list[Raw]:
        return list(self.named(EVENTS).values())


def copied(found: Any) -> Any:
    """As it crosses the wire; ten times faster than a deep copy."""
    return json.loads(json.dumps(found))


def tell(cache: Cache, kind: str, found: Raw) -> set[Key]:
    """What the handlers do with one watch event."""
    meta: dict[str, Any] = found["metadata"]
    if found["kind"] == labels.KIND:
        key = (meta["namespace"], meta["name"])
        if kind == "DELETED":
            cache.delete_job(meta["uid"])
        else:
            cache.update_job(copied(found))
        return {key}
    if found["kind"] != "Pod":
        return set()
    owner = cache.delete_pod(meta["uid"]) if kind == "DELETED" else cache.update_pod(copied(found))
    return {owner} if owner is not None else set()
