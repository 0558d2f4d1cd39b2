"""Recognizes the pods that KAI preempts. By default it only deletes them, and explains that in a PodGroup's event."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from disttrain_operator.core.model import GangScheduler, Job, Pod
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import EVENTS, Raw
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.parsing.observe_pod import format_termination
from disttrain_operator.resources.pod_events import ListObjects, get_last_time

logger = logging.getLogger(__name__)

ReadEvictions = Callable[[Job], Awaitable[list[Raw]]]

_READ_INTERVAL = timedelta(seconds=0.5)
_MAX_READS = 3
"""How often the events are read for one pod. KAI writes them in the background, so they can follow the deletion."""


@dataclass(slots=True)
class PreemptionWatch:
    """Remembers which of a job's terminating pods have been preempted."""

    _causes: dict[str, str | None] = field(default_factory=dict)
    _reads: dict[str, int] = field(default_factory=dict)
    _read_at: datetime | None = None

    async def update(self, job: Job, pods: Sequence[Pod], read: ReadEvictions, now: datetime) -> tuple[Pod, ...]:
        """Return the pods, with `disrupted` set for the preempted ones."""
        deleted = [p for p in pods if p.gang == GangScheduler.KAI and p.deleting and not p.disrupted]
        self._causes = {p.uid: self._causes.get(p.uid) for p in deleted}
        self._reads = {p.uid: self._reads.get(p.uid, 0) for p in deleted}
        unknown = [p for p in deleted if self._causes[p.uid] is None and self._reads[p.uid] < _MAX_READS]
        if unknown and (self._read_at is None or self._read_at + _READ_INTERVAL <= now):
            self._read_at = now
            events = await read(job)
            for pod in unknown:
                self._reads[pod.uid] += 1
                self._causes[pod.uid] = _find_cause(job, pod, events)
        return tuple(replace(p, disrupted=cause) if (cause := self._causes.get(p.uid)) else p for p in pods)


async def read_evictions(list_objects: ListObjects, job: Job) -> list[Raw]:
    """Return the eviction events of a job's PodGroup, or none if they cannot be read."""
    selector = {"fieldSelector": f"regarding.kind=PodGroup,regarding.name={job.name},reason=Evict"}
    try:
        return [event async for event in list_objects(EVENTS, job.namespace, selector)]
    except ClusterError as error:
        logger.warning("cannot list events, so a preemption is reported as a deletion: %s", error)
        return []


def _find_cause(job: Job, pod: Pod, events: Sequence[Raw]) -> str | None:
    for event in events:
        note, at = raw.text(event, "note") or "", parse_time(get_last_time(event))
        # An older event is about an earlier pod of the same name.
        if f" {job.namespace}/{pod.name} " in note and at and pod.created and at > pod.created:
            return format_termination(pod.name, "PreemptionByScheduler", note)
    return None
