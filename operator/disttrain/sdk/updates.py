"""The stream of updates behind `Client.watch`, which merges the watches on a job and on its events."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from disttrain.sdk import errors, paths
from disttrain.sdk.job import Event, Job
from disttrain.sdk.merging import MergedStream
from disttrain.sdk.pending import is_routine_warning
from disttrain.sdk.transport import Transport
from disttrain.sdk.watching import Change, Watch, WatchEvent


@dataclass(frozen=True, slots=True)
class JobUpdated:
    """The current state of the job, sent at the start and after each change.

    Attributes:
        job: The new state.
    """

    job: Job


@dataclass(frozen=True, slots=True)
class JobDeleted:
    """The job was deleted. This is the last update.

    Attributes:
        job: Its last known state.
    """

    job: Job


@dataclass(frozen=True, slots=True)
class EventOccurred:
    """An event about the job, or a warning about one of its pods.

    Attributes:
        event: The Kubernetes Event.
    """

    event: Event


@dataclass(frozen=True, slots=True)
class Tick:
    """No update arrived within the tick interval."""


Update = JobUpdated | JobDeleted | EventOccurred | Tick


class OptionalWatch:
    """A watch that ends silently if the API server refuses it, for example for lack of RBAC permissions."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    def __iter__(self) -> Iterator[WatchEvent]:
        try:
            yield from self._watch
        except errors.Refused:
            return

    def close(self) -> None:
        """Stop the watch."""
        self._watch.close()


def follow(transport: Transport, job: Job, tick: float) -> Iterator[Update]:
    """Yield updates until the job is deleted, with a `Tick` after every `tick` seconds without one."""
    yield JobUpdated(job)
    merge: MergedStream[Update | None] = MergedStream()
    selector = {"fieldSelector": f"metadata.name={job.name}"}
    merge.add(Watch(transport, paths.jobs(job.namespace), selector, known=[dict(job.raw)]), _job_update)
    events = paths.core(job.namespace, "events")
    merge.add(OptionalWatch(Watch(transport, events, paths.about(job.uid))), lambda change: _event_update(change, job))
    merge.add(OptionalWatch(Watch(transport, events, paths.POD_WARNINGS)), lambda change: _event_update(change, job))
    stream = merge.read(tick)
    try:
        for update in stream:
            yield update or Tick()
            if isinstance(update, JobDeleted):
                return
    finally:
        merge.close()


def _job_update(change: WatchEvent) -> Update:
    job = Job(change.raw)
    return JobDeleted(job) if change.change is Change.DELETED else JobUpdated(job)


def _event_update(change: WatchEvent, job: Job) -> Update | None:
    event = Event(change.raw)
    if change.change is Change.DELETED or not is_event_of_job(event, job):  # Events expire after an hour.
        return None
    return EventOccurred(event)


def is_event_of_job(event: Event, job: Job) -> bool:
    """Return whether an event is about this job or its pods, rather than an earlier job with the same name.

    Warnings that pods also get during a normal start are left out.
    """
    kind, _, name = event.about.partition("/")
    if kind == "Pod":
        recent = event.time is None or job.created is None or event.time >= job.created
        is_worker = re.fullmatch(rf"{re.escape(job.name)}-\d+", name) is not None
        return recent and is_worker and not is_routine_warning(event, job)
    return (event.raw.get("involvedObject") or {}).get("uid") in (job.uid, None)
