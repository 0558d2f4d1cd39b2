"""An API server in memory for one job, which the operator's reconciler uses through the `Api` protocol.

Creating a pod starts its processes, and deleting it stops them. Every change goes straight into the operator's cache,
as a watch would deliver it.
"""

from __future__ import annotations

import asyncio
import signal
import uuid
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import datetime
from itertools import count

from disttrain.local.kubelet import Kubelet, build_terminated_status
from disttrain_contract import labels
from disttrain_contract.exits import ExitCode, from_signal
from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import AlreadyExists, Conflict, NotFound, Rejected
from disttrain_operator.kube.kinds import CLAIMS, CORE_EVENTS, JOBS, PODS, Kind, ObjectVersion, Raw
from disttrain_operator.manifests.meta import rfc3339


class LocalApiServer:
    """Stores the job and its child objects. Stored objects are replaced and never modified, so callers may keep them.

    Args:
        job: The job, with its defaults applied.
        kubelet: Runs the pods.
        now: Returns the current time.

    Attributes:
        on_change: Called after each change to the job, a pod or the events.
    """

    def __init__(self, job: Raw, kubelet: Kubelet, now: Callable[[], datetime]) -> None:
        self._kubelet = kubelet
        self._now = now
        self._versions = count(1)
        self._objects: dict[tuple[str, str], Raw] = {}
        self._events: list[Raw] = []
        self._name: str = job["metadata"]["name"]
        self.cache = Cache()
        self.on_change: Callable[[], None] = lambda: None
        self._store(JOBS, _with_metadata(self._initialize(job), generation=1))

    @property
    def job(self) -> Raw:
        """The job."""
        return self._objects[JOBS.plural, self._name]

    @property
    def pods(self) -> list[Raw]:
        """The pods."""
        return [obj for (plural, _), obj in self._objects.items() if plural == PODS.plural]

    def take_events(self) -> list[Raw]:
        """Return the events that were recorded since the last call, in the format of core/v1."""
        events = self._events
        self._events = []
        return events

    # The Api protocol

    async def get(self, kind: Kind, namespace: str, name: str) -> Raw:
        """Return an object. Every claim exists and is bound, because the output directory takes its place."""
        if kind == CLAIMS:
            job = self.job["metadata"]
            metadata = {"name": name, "namespace": namespace, "labels": {labels.JOB: job["name"]}}
            return {"metadata": metadata, "status": {"phase": "Bound", "accessModes": ["ReadWriteMany"]}}
        if (kind.plural, name) not in self._objects:
            raise NotFound(f"{kind.plural} {name} not found")
        return self._objects[kind.plural, name]

    async def create(self, kind: Kind, body: Raw) -> Raw:
        """Create an object."""
        if kind == CORE_EVENTS:
            self._events.append(body)
            self.on_change()
            return body
        if (kind.plural, body["metadata"]["name"]) in self._objects:
            raise AlreadyExists(f"{kind.plural} {body['metadata']['name']} already exists")
        if kind == PODS and not self._kubelet.has_room(body):
            raise Rejected("the other workers have all GPUs of this machine")
        return self.create_pod(body) if kind == PODS else self._store(kind, self._initialize(body))

    async def replace(self, kind: Kind, body: Raw, sub: str | None = None) -> Raw:
        """Replace the job's status, which is the only update that the reconciler makes."""
        if body["metadata"]["resourceVersion"] != self.job["metadata"]["resourceVersion"]:
            raise Conflict("the job has been modified")
        return self._store(JOBS, self.job | {"status": body["status"]})

    async def delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None = None) -> Raw | None:
        """Delete a pod. One that is running has its grace period to exit, unless `grace` is 0."""
        pod = await self.get(kind, namespace, name)
        if pod["metadata"]["uid"] != uid:
            raise Conflict(f"pod {name} has another UID")
        if grace == 0 or _has_ended(pod):
            self._kubelet.kill(uid)
            self.remove_pods([pod])
            return None
        if not _is_terminating(pod):
            pod = self._store(PODS, self._mark_terminating(pod))
            self._kubelet.terminate(uid)
            seconds = pod["metadata"]["deletionGracePeriodSeconds"]
            asyncio.get_running_loop().call_later(seconds, self._kubelet.kill, uid)
        return pod

    async def list_objects(self, kind: Kind, namespace: str | None, selectors: dict[str, str]) -> AsyncIterator[Raw]:
        """Yield the objects of a kind."""
        for (plural, _), obj in list(self._objects.items()):
            if plural == kind.plural:
                yield obj

    async def list_metadata(
        self, kind: Kind, namespace: str | None, selector: str = ""
    ) -> AsyncIterator[ObjectVersion]:
        """Yield the objects of a kind."""
        for (plural, name), obj in list(self._objects.items()):
            if plural == kind.plural:
                metadata = obj["metadata"]
                yield ObjectVersion(metadata["namespace"], name, metadata["uid"], metadata["resourceVersion"])

    # The actions of the user and the kubelet

    def create_pod(self, manifest: Raw) -> Raw:
        """Store a pod and start its processes."""
        pod = self._initialize(manifest)
        return self._store(PODS, pod | {"status": self._kubelet.start(pod)})

    def suspend_job(self) -> None:
        """Set `spec.suspend`, so that the workers save a checkpoint and exit."""
        job = self.job | {"spec": self.job["spec"] | {"suspend": True}}
        self._store(JOBS, _with_metadata(job, generation=job["metadata"]["generation"] + 1))

    def record_exits(self) -> None:
        """Update the pods whose processes have ended.

        A signal to an agent is the local counterpart of deleting its pod: by force for SIGKILL, and gracefully for
        SIGTERM.
        """
        for uid, code, message in self._kubelet.collect_exits():
            pod = next((pod for pod in self.pods if pod["metadata"]["uid"] == uid), None)
            if pod is None:
                self.on_change()
            elif code == from_signal(signal.SIGKILL) and not message:
                self.remove_pods([pod])
            else:
                pod = self._mark_terminating(pod) if code == ExitCode.STOPPED else pod
                self._store(PODS, pod | {"status": build_terminated_status(code, message)})

    def list_removable_pods(self) -> list[Raw]:
        """Return the pods that were deleted and have ended."""
        return [pod for pod in self.pods if _is_terminating(pod) and _has_ended(pod)]

    def remove_pods(self, pods: Iterable[Raw]) -> None:
        """Remove the objects of these pods, but not the objects of their replacements."""
        for metadata in (pod["metadata"] for pod in pods):
            stored = self._objects.get((PODS.plural, metadata["name"]))
            if stored is not None and stored["metadata"]["uid"] == metadata["uid"]:
                del self._objects[PODS.plural, metadata["name"]]
                self.cache.delete_pod(metadata["uid"])
                self.on_change()

    def _initialize(self, obj: Raw) -> Raw:
        return _with_metadata(obj, uid=str(uuid.uuid4()), creationTimestamp=rfc3339(self._now()))

    def _mark_terminating(self, pod: Raw) -> Raw:
        grace = pod["spec"]["terminationGracePeriodSeconds"]
        return _with_metadata(pod, deletionTimestamp=rfc3339(self._now()), deletionGracePeriodSeconds=grace)

    def _store(self, kind: Kind, obj: Raw) -> Raw:
        obj = _with_metadata(obj, resourceVersion=str(next(self._versions)))
        self._objects[kind.plural, obj["metadata"]["name"]] = obj
        if kind == JOBS:
            self.cache.update_job(obj)
        elif kind == PODS:
            self.cache.update_pod(obj)
        self.on_change()
        return obj


def _with_metadata(obj: Raw, **fields: object) -> Raw:
    return obj | {"metadata": obj["metadata"] | fields}


def _is_terminating(pod: Raw) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def _has_ended(pod: Raw) -> bool:
    return pod["status"]["phase"] in ("Succeeded", "Failed")
