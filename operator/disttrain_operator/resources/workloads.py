"""Reads and writes the Kueue objects of jobs. `core.lifecycle.queueing` decides what to write.

The watch here only says which job's Workloads have changed, and the next reconcile reads them from the API server. So
a Workload is never taken for deleted because a cache lags behind, which would stop a running job.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import assert_never

from disttrain_contract import labels
from disttrain_operator.core.lifecycle import finish, waiting
from disttrain_operator.core.model import Job
from disttrain_operator.core.pod_problems import PodRefusal
from disttrain_operator.core.workload import (
    DEFAULT_QUEUE,
    Change,
    DeleteWorkload,
    FinishWorkload,
    LabelJob,
    QueueState,
    ReleaseQuota,
    Request,
    SetPodsReady,
    ShrinkWorkload,
    SubmitWorkload,
    Workload,
)
from disttrain_operator.kube.cache import Key
from disttrain_operator.kube.discovery import DISCOVERY_TTL, Discovery
from disttrain_operator.kube.errors import ClusterError, Conflict, NotFound, Rejected, find_pod_refusal
from disttrain_operator.kube.kinds import JOBS, Api, Kind, Raw
from disttrain_operator.manifests import pod, raw
from disttrain_operator.manifests import workload as manifest
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.meta import controller_uid
from disttrain_operator.parsing import observe

logger = logging.getLogger(__name__)

WORKLOADS, FLAVORS, LOCAL_QUEUES, WORKLOAD_PRIORITY_CLASSES = (
    Kind(f"apis/{manifest.API_VERSION}", plural)
    for plural in ("workloads", "resourceflavors", "localqueues", "workloadpriorityclasses")
)
PRIORITY_CLASSES = Kind("apis/scheduling.k8s.io/v1", "priorityclasses")
DEFAULT_PRIORITY_CLASS = "default"
"""The WorkloadPriorityClass of a job that names none, if it exists. It counts before the pod's PriorityClass."""
RETRY = timedelta(seconds=10)
"""The wait after a failed request or watch, and between checks of whether Kueue has been installed."""

WatchMetadata = Callable[[Kind, str | None, str], AsyncIterator[Raw | None]]
"""`KubeClient.watch_metadata`."""


@dataclass(slots=True)
class _Entry:
    """The cached state of one job's Workloads."""

    state: QueueState = field(default_factory=lambda: QueueState(is_current=False))
    source: tuple[object, ...] = ()
    """The version of the job for which `state` was read."""
    is_stale: bool = True
    retry_at: datetime | None = None
    pod_refusal: PodRefusal | None = None
    write_error: str | None = None


class Workloads:
    """Observes and changes the Workloads of all jobs. A job without a queue has no entry.

    Args:
        api: The API client.
        discovery: Tells whether Kueue is installed.
        add: Queues a job's key.
        get_endpoint: Returns the operator's additions to a pod.
        check_pod: Raises the error with which the creation of a pod would fail.
    """

    def __init__(
        self,
        api: Api,
        discovery: Discovery,
        add: Callable[[Key], None],
        get_endpoint: Callable[[], pod.AgentEndpoint],
        check_pod: Callable[[Raw], Awaitable[None]],
    ) -> None:
        self._api = api
        self._discovery = discovery
        self._add = add
        self._get_endpoint = get_endpoint
        self._check_pod = check_pod
        self._entries: dict[Key, _Entry] = {}
        self._default_queues: dict[str, tuple[bool, datetime]] = {}

    # Watching

    async def watch(self, watch: WatchMetadata, namespaces: Sequence[str], now: Callable[[], datetime]) -> None:
        """Watch the Workloads of these namespaces, or of all, whenever Kueue is installed. Never returns."""
        await asyncio.gather(*(self._watch_namespace(watch, namespace, now) for namespace in namespaces or (None,)))

    async def _watch_namespace(self, watch: WatchMetadata, namespace: str | None, now: Callable[[], datetime]) -> None:
        while True:
            try:
                if await self._discovery.is_served(WORKLOADS, now()):
                    async for obj in watch(WORKLOADS, namespace, labels.JOB):
                        if obj is None:  # The watch has started, and does not report earlier deletions.
                            self._mark_namespace(namespace)
                        elif (job := observe.get_job_label(obj)) is not None:
                            self._mark((obj["metadata"]["namespace"], job))
            except ClusterError as error:
                logger.warning("cannot watch Kueue's Workloads, so they are polled: %s", error)
                self._mark_namespace(namespace)
            await asyncio.sleep(RETRY.total_seconds())

    def _mark_namespace(self, namespace: str | None) -> None:
        for key in [key for key in self._entries if namespace in (None, key[0])]:
            self._mark(key)

    def _mark(self, key: Key) -> None:
        self._entries.setdefault(key, _Entry()).is_stale = True
        self._add(key)

    def forget(self, key: Key) -> None:
        """Drop the cached state of a job."""
        self._entries.pop(key, None)

    def next_retry(self, key: Key) -> datetime | None:
        """Return when the job must be reconciled although no watch event may arrive."""
        return entry.retry_at if (entry := self._entries.get(key)) is not None else None

    # Reading

    async def observe(self, job: Job, now: datetime) -> QueueState | None:
        """Return the job's state in Kueue, or None if it has nothing to do with Kueue.

        Raises:
            ClusterError: The Workloads of a job that has pods cannot be read, and no earlier state is known.
        """
        key = (job.namespace, job.name)
        is_finished = finish.is_finished(job.status)
        queue = None if is_finished else job.spec.queue or await self._find_default_queue(job, now)
        if queue is None and key not in self._entries:
            return None
        entry = self._entries.setdefault(key, _Entry())
        source = (job.uid, job.generation, queue, job.status.runtime, *job.kueue_labels.items())
        if source != entry.source or (entry.retry_at is not None and entry.retry_at <= now):
            entry.is_stale = True
            entry.retry_at = None
        if entry.is_stale:
            await self._refresh(entry, job, queue, source, now)
        if queue is None and entry.state.is_current and not entry.is_stale and _are_all_finished(entry.state, job):
            self.forget(key)
            return None
        return replace(entry.state, error=entry.state.error or entry.write_error, pod_refusal=entry.pod_refusal)

    async def _find_default_queue(self, job: Job, now: datetime) -> str | None:
        """Return the namespace's default queue, in which the job's pods would otherwise be queued one by one.

        A job that is running outside of Kueue is left alone. One whose label was removed gets it back.
        """
        has_pods = job.status.incarnation > 0 and not finish.was_suspended(job.status)
        is_outside = has_pods and not waiting.is_waiting(job.status) and (job.namespace, job.name) not in self._entries
        if is_outside or not await self._discovery.is_served(WORKLOADS, now):
            return None
        self._default_queues = {name: found for name, found in self._default_queues.items() if now < found[1]}
        if (found := self._default_queues.get(job.namespace)) is None:
            exists = False
            with suppress(NotFound, Rejected):
                exists = bool(await self._api.get(LOCAL_QUEUES, job.namespace, DEFAULT_QUEUE))
            found = self._default_queues[job.namespace] = exists, now + DISCOVERY_TTL
        return DEFAULT_QUEUE if found[0] else None

    async def _refresh(
        self, entry: _Entry, job: Job, queue: str | None, source: tuple[object, ...], now: datetime
    ) -> None:
        known = entry.state if entry.source[:1] == source[:1] else QueueState()
        request = manifest.build_request(job, queue) if queue is not None else None
        state = QueueState(request=request, is_labeled=job.kueue_labels.get(manifest.QUEUE_LABEL) == queue)
        entry.is_stale = False  # A change during the requests sets it again.
        try:
            if await self._discovery.is_served(WORKLOADS, now):
                found = [await self._read_workload(job, name) for name in manifest.list_names(job)]
                state = replace(state, workloads=tuple(workload for workload in found if workload is not None))
            else:
                state = replace(state, is_installed=False)
                entry.retry_at = now + RETRY
        except ClusterError as error:
            if job.status.incarnation > 0 and not waiting.is_waiting(job.status) and not known.workloads:
                entry.is_stale = True
                raise
            state = replace(state, workloads=known.workloads, is_current=False, error=str(error))
            entry.retry_at = now + RETRY
        entry.state = state
        entry.source = source

    async def _read_workload(self, job: Job, name: str) -> Workload | None:
        try:
            obj = await self._api.get(WORKLOADS, job.namespace, name)
        except NotFound:
            return None
        if controller_uid(obj) != job.uid:
            return None
        flavors = []
        for flavor in manifest.list_flavors(obj):
            with suppress(NotFound):  # Kueue protects a flavor only while its ClusterQueue lists it.
                flavors.append(await self._api.get(FLAVORS, "", flavor))
        return manifest.parse_workload(obj, flavors)

    # Writing

    async def apply(self, job: Job, changes: Sequence[Change], now: datetime) -> str | None:
        """Make the changes, and return a new error. They are tried again later, and do not delay anything else."""
        entry = self._entries.get((job.namespace, job.name))
        if entry is None or (changes and entry.write_error is not None and entry.retry_at is not None):
            return None
        previous = entry.write_error
        entry.write_error = entry.pod_refusal = None
        for change in changes:
            entry.is_stale = True
            try:
                await self._apply(job, change, now)
            except Conflict:
                entry.retry_at = now
            except (ClusterError, SpecError) as error:
                entry.pod_refusal = find_pod_refusal(error.__cause__) or find_pod_refusal(error)
                entry.write_error = str(error)[: manifest.MAX_MESSAGE_LENGTH]
                entry.retry_at = now + RETRY
        if entry.write_error == previous:
            return None
        self._add((job.namespace, job.name))  # The job's condition shows the error.
        return entry.write_error

    async def _apply(self, job: Job, change: Change, now: datetime) -> None:
        match change:
            case LabelJob(queue):
                await self._label_job(job, queue)
            case SubmitWorkload(request, pending):
                await self._submit(job, request, pending)
            case ShrinkWorkload(workload, count):
                obj = await self._get_unchanged(job, workload)
                await self._api.replace(WORKLOADS, manifest.shrink(obj, replace(workload.request, count=count)))
            case SetPodsReady(workload, reason):
                obj = await self._get_unchanged(job, workload)
                await self._api.replace(WORKLOADS, manifest.set_pods_ready(obj, reason, now), "status")
            case ReleaseQuota(workload):
                obj = await self._get_unchanged(job, workload)
                await self._api.replace(WORKLOADS, manifest.release_quota(obj, now), "status")
            case FinishWorkload(workload, reason):
                obj = await self._get_unchanged(job, workload)
                finished = manifest.set_condition(obj, "Finished", True, reason, "The job has finished", now)
                await self._api.replace(WORKLOADS, finished, "status")
            case DeleteWorkload(workload):
                with suppress(NotFound):
                    await self._api.delete(WORKLOADS, job.namespace, workload.name, workload.uid)
            case _:
                assert_never(change)

    async def _get_unchanged(self, job: Job, workload: Workload) -> Raw:
        """Return the whole object, which is not cached, or raise `Conflict` if it has changed since it was observed."""
        with suppress(NotFound):
            obj = await self._api.get(WORKLOADS, job.namespace, workload.name)
            if obj["metadata"]["resourceVersion"] == workload.version:
                return obj
        raise Conflict(f"Workload {workload.name} has changed")

    async def _label_job(self, job: Job, queue: str) -> None:
        obj = await self._api.get(JOBS, job.namespace, job.name)
        meta = obj["metadata"]
        if (meta["uid"], meta.get("generation")) == (job.uid, job.generation):
            meta["labels"] = raw.strings(meta, "labels") | {manifest.QUEUE_LABEL: queue}
            await self._api.replace(JOBS, obj)

    async def _submit(self, job: Job, request: Request, pending: Workload | None) -> None:
        if request.replaces is None:
            await self._refuse_unusable_pod(job)
        template = pod.build_template(job, self._get_endpoint())
        priority = await self._read_priority(request.priority_class, raw.text(template["spec"], "priorityClassName"))
        if pending is None:
            await self._api.create(WORKLOADS, manifest.build_workload(job, request, template, priority))
        else:
            obj = await self._get_unchanged(job, pending)
            await self._api.replace(WORKLOADS, manifest.build_workload(job, request, template, priority, obj))

    async def _refuse_unusable_pod(self, job: Job) -> None:
        """Raise an error if the pods can never be created, so that the job neither waits nor preempts others first."""
        try:
            await self._check_pod(pod.build_pod(job, 0, 1, self._get_endpoint()))
        except (ClusterError, SpecError) as error:
            if (found := find_pod_refusal(error)) is not None and found.reason is not None:
                raise Rejected(f"cannot create worker 0 in a dry run: {error}") from error

    async def _read_priority(self, workload_class: str | None, pod_class: str | None) -> Raw:
        """Return the priority fields of a Workload, from the same sources and in the same order as Kueue."""
        try:
            found = await self._api.get(WORKLOAD_PRIORITY_CLASSES, "", workload_class or DEFAULT_PRIORITY_CLASS)
        except NotFound:
            if workload_class:
                raise
        else:
            return _build_priority(manifest.GROUP, "WorkloadPriorityClass", [found])
        if pod_class:
            classes = [await self._api.get(PRIORITY_CLASSES, "", pod_class)]
        else:
            listed = await self._api.get(PRIORITY_CLASSES, "", "")
            classes = [item for item in raw.items(listed, "items") if item.get("globalDefault")]
        return _build_priority("scheduling.k8s.io", "PriorityClass", classes)


def _build_priority(group: str, kind: str, classes: Iterable[Raw]) -> Raw:
    if (lowest := min(classes, key=lambda found: found.get("value", 0), default=None)) is None:
        return {"priority": 0}
    reference = {"group": group, "kind": kind, "name": lowest["metadata"]["name"]}
    return {"priority": lowest.get("value", 0), "priorityClassRef": reference}


def _are_all_finished(state: QueueState, job: Job) -> bool:
    """Return whether nothing is left to do about the Workloads of a job that is in no queue."""
    return not state.workloads or (finish.is_finished(job.status) and all(w.finished for w in state.workloads))
