"""The in-memory cache of parsed jobs and worker pods, the counterpart of an informer's store.

Watch events and the responses to the operator's own writes both update it. A watch can lag behind those writes, so the
higher resourceVersion wins. Versions are documented as comparable since Kubernetes 1.35 and were before in practice. If
they are not numeric, the last update wins. A stale cache is safe, because status writes carry the resourceVersion,
deletes carry the UID, and pods have fixed names.

A job's spec can take a megabyte. All jobs share a fixed budget. Beyond it, the cache drops the large fields of the
jobs that need them least, and the reconciler reads such a job again before it uses it.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, replace

from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import Job, Pod, Spec
from disttrain_operator.kube.kinds import JOBS, PODS, Kind, Raw
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import controller_uid
from disttrain_operator.parsing import observe
from disttrain_operator.parsing.observe_pod import parse_pod

Key = tuple[str, str]
"""A job's namespace and name."""

MAX_TOMBSTONES = 4096
"""The number of deleted UIDs to remember. The response to a write can arrive after the object's deletion event."""
MAX_JOB_BYTES = 64 * 2**20
"""The memory for all complete jobs together. A typical one takes 10 to 30 KB."""


@dataclass(frozen=True, slots=True)
class CachedJob:
    """A job and its resourceVersion."""

    job: Job
    version: str
    is_complete: bool = True
    """False if the job's large fields were dropped. It must then be neither planned nor written."""


@dataclass(frozen=True, slots=True)
class CachedPod:
    """A pod, the UID of its controller, and its resourceVersion."""

    pod: Pod
    owner: str | None
    version: str


class Cache:
    """Jobs and pods by job key. The watch handlers, the reconciler's writes and `Resync` update it."""

    def __init__(self, max_job_bytes: int = MAX_JOB_BYTES) -> None:
        self._jobs: dict[Key, CachedJob] = {}
        self._sizes: dict[Key, int] = {}
        """The bytes of each complete job, least recently updated first."""
        self._free_bytes = max_job_bytes
        self._pods: dict[Key, dict[str, CachedPod]] = {}
        self._key_of_pod: dict[str, Key] = {}
        self._key_of_job: dict[str, Key] = {}
        self._tombstones: OrderedDict[str, None] = OrderedDict()
        self._unreadable: dict[str, dict[str, str]] = {}
        """The resourceVersion of each object that could not be parsed, by plural name and UID."""

    def job(self, key: Key) -> CachedJob | None:
        """Return the cached job, or None."""
        return self._jobs.get(key)

    def jobs(self) -> Iterator[CachedJob]:
        """Return all cached jobs."""
        return iter(self._jobs.values())

    def pods(self, key: Key, owner: str) -> tuple[Pod, ...]:
        """Return the pods with the job's label. Pods not controlled by the UID `owner` are marked as foreign."""
        cached = self._pods.get(key, {}).values()
        return tuple(s.pod if s.owner == owner else replace(s.pod, foreign=True) for s in cached)

    def list_pod_owners(self, key: Key) -> list[tuple[str, str]]:
        """Return the UID of each pod with the job's label, and the UID of its owner, which may no longer exist."""
        return [(s.pod.uid, s.owner) for s in self._pods.get(key, {}).values() if s.owner]

    def key_of_pod(self, uid: str) -> Key | None:
        """Return the key of the job to which a cached pod belongs."""
        return self._key_of_pod.get(uid)

    def has_seen(self, uid: str) -> bool:
        """Return whether a job or pod with this UID has been seen, even if it was deleted since."""
        return (
            uid in self._key_of_pod
            or uid in self._key_of_job
            or uid in self._tombstones
            or any(uid in known for known in self._unreadable.values())
        )

    def job_versions(self) -> dict[str, str]:
        """Return the resourceVersion of each known job by UID."""
        return {s.job.uid: s.version for s in self._jobs.values()} | self._unreadable.get(JOBS.plural, {})

    def pod_versions(self) -> dict[str, str]:
        """Return the resourceVersion of each known pod by UID."""
        known = {s.pod.uid: s.version for pods in self._pods.values() for s in pods.values()}
        return known | self._unreadable.get(PODS.plural, {})

    def update_job(self, obj: Raw, *, force: bool = False) -> Key:
        """Store a job unless it was deleted or a newer version is cached, and return its key.

        `force` skips the version check. It is for a fresh read, because versions decrease when etcd is restored.
        """
        key, uid, version = _get_identity(obj)
        known = self._jobs.get(key)
        if uid not in self._tombstones and (force or known is None or not is_older(version, known.version)):
            if known is not None and known.job.uid != uid:
                self._key_of_job.pop(known.job.uid, None)
            previous = known.job if known is not None and known.is_complete else None
            self._jobs[key] = cached = CachedJob(observe.parse_job(obj, previous), version)
            self._key_of_job[uid] = key
            self._make_room(key, _measure(cached.job))
        return key

    def _make_room(self, key: Key, size: int) -> None:
        """Account for an updated job, and drop the large fields of others if needed, of running jobs last."""
        self._free_bytes += self._sizes.pop(key, 0) - size
        while self._free_bytes < 0 and self._sizes:
            idle = (k for k in self._sizes if not is_true(self._jobs[k].job.status.conditions, ConditionType.RUNNING))
            other = next(idle, None) or next(iter(self._sizes))
            self._free_bytes += self._sizes.pop(other)
            cached = self._jobs[other]
            self._jobs[other] = CachedJob(_drop_large_fields(cached.job), cached.version, is_complete=False)
        self._sizes[key] = size

    def delete_job(self, uid: str) -> Key | None:
        """Remove a job by UID, which spares a successor of the same name. Return its key if it was cached."""
        self._add_tombstone(uid)
        key = self._key_of_job.pop(uid, None)
        if key is not None:
            del self._jobs[key]
            self._free_bytes += self._sizes.pop(key, 0)
        return key

    def update_pod(self, obj: Raw) -> Key | None:
        """Store a pod unless it was deleted or a newer version is cached.

        Return its job's key, or None without a label.
        """
        job = observe.get_job_label(obj)
        if job is None:
            return None
        (namespace, name), uid, version = _get_identity(obj)
        key = (namespace, job)
        if (old_key := self._key_of_pod.get(uid)) not in (None, key):  # Its job label has changed.
            if is_older(version, self._pods[old_key][name].version):
                return old_key
            self._remove_pod(old_key, uid)
        pods = self._pods.setdefault(key, {})
        known = pods.get(name)
        if uid not in self._tombstones and (known is None or not is_older(version, known.version)):
            if known is not None and known.pod.uid != uid:
                self._key_of_pod.pop(known.pod.uid, None)
            pods[name] = CachedPod(parse_pod(obj), controller_uid(obj), version)
            self._key_of_pod[uid] = key
        return key

    def delete_pod(self, uid: str) -> Key | None:
        """Remove a pod by UID. Return its job's key if it was cached."""
        self._add_tombstone(uid)
        key = self._key_of_pod.pop(uid, None)
        if key is not None:
            self._remove_pod(key, uid)
        return key

    def _remove_pod(self, key: Key, uid: str) -> None:
        remaining = {name: s for name, s in self._pods.get(key, {}).items() if s.pod.uid != uid}
        if remaining:
            self._pods[key] = remaining
        else:
            self._pods.pop(key, None)

    def mark_unreadable(self, kind: Kind, obj: Raw) -> None:
        """Record an object that cannot be parsed, so that `Resync` does not wait for it forever."""
        _, uid, version = _get_identity(obj)
        self._unreadable.setdefault(kind.plural, {})[uid] = version

    def mark_readable(self, kind: Kind, uid: str) -> None:
        """Undo `mark_unreadable` after the object has been parsed."""
        self._unreadable.get(kind.plural, {}).pop(uid, None)

    def clear_tombstone(self, uid: str) -> None:
        """Allow a UID to return.

        The watch reports a pod as deleted and added when its label is removed and restored.
        """
        self._tombstones.pop(uid, None)

    def _add_tombstone(self, uid: str) -> None:
        for known in self._unreadable.values():
            known.pop(uid, None)
        self._tombstones[uid] = None
        while len(self._tombstones) > MAX_TOMBSTONES:
            self._tombstones.popitem(last=False)


def _drop_large_fields(job: Job) -> Job:
    """Keep only the fields that are read outside the job's reconcile: its identity, and the status for the metrics."""
    return Job(
        namespace=job.namespace,
        name=job.name,
        uid=job.uid,
        generation=job.generation,
        created=job.created,
        deleting=job.deleting,
        has_claim_finalizer=job.has_claim_finalizer,
        spec=Spec(workers=job.spec.workers, managed_by=job.spec.managed_by),
        status=replace(
            job.status,
            members=(),
            finished=(),
            replacing=(),
            runtime=None,
            last_recovery=None,
            earlier_recoveries=(),
            goodput=replace(job.status.goodput, timeline=()),
        ),
    )


def _measure(root: object) -> int:
    """Return the approximate bytes of an object and everything in it."""
    size = 0
    pending = [root]
    while pending:
        value = pending.pop()
        if value is None or isinstance(value, bool):
            continue
        size += sys.getsizeof(value)
        if isinstance(value, dict):
            pending += (*value, *value.values())
        elif isinstance(value, list | tuple | frozenset):
            pending += value
        else:
            pending += [getattr(value, name) for name in getattr(value, "__dataclass_fields__", ())]
    return size


def _get_identity(obj: Raw) -> tuple[Key, str, str]:
    meta = raw.obj(obj, "metadata")
    key = (raw.text(meta, "namespace") or "", raw.text(meta, "name") or "")
    return key, raw.text(meta, "uid") or "", raw.text(meta, "resourceVersion") or ""


def is_older(version: str, known: str) -> bool:
    """Return whether resourceVersion `version` is known to precede `known`."""
    return version.isdecimal() and known.isdecimal() and int(version) < int(known)
