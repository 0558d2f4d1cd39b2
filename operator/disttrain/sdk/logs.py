"""Read and follow the logs of all pods of a job, across reconnects, restarts and pod replacements.

`ClusterClient.read_logs` calls `read` for a snapshot and uses `LogFollower` for a live stream.
"""

from __future__ import annotations

import heapq
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from disttrain.sdk import errors, log_lines, paths
from disttrain.sdk.job import Job, Worker
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.merging import MergedStream
from disttrain.sdk.transport import Lines, Request, Transport
from disttrain.sdk.watching import Change, Watch, WatchEvent
from disttrain_contract import names
from disttrain_contract.env import LogFormat

MAX_STREAMS = 64
"""Limit on concurrent log streams. Each one holds a connection to a kubelet through the API server."""
RECONNECT_SECONDS = 0.5
DRAIN_SECONDS = 10.0
"""Once the job has finished, following stops after this long without a line.

Streams normally end with their container. This timeout covers the streams that do not, and allows for a busy node that
delivers the last lines several seconds late.
"""


class PodLog:
    """The log of one pod. When following, a lost connection is resumed after the last line that was read."""

    def __init__(
        self,
        transport: Transport,
        namespace: str,
        pod: str,
        *,
        follow: bool,
        uid: str = "",
        previous: bool = False,
        tail: int | None = None,
    ):
        self._transport = transport
        self._path = paths.log(namespace, pod)
        self._pod_path = paths.core(namespace, "pods", pod)
        self._pod = pod
        self._uid = uid
        self._follow = follow
        self._query = {"container": names.CONTAINER, "timestamps": "true"}
        self._query |= {"follow": "true"} if follow else {}
        self._query |= {"previous": "true"} if previous else {}
        self._tail = tail
        self._last = ""
        self._seen_notes = set[str]()
        """Kubelet messages that were already yielded. The kubelet repeats them on every connection."""
        self._stop = threading.Event()
        self._lines: Lines | None = None

    def close(self) -> None:
        """Stop reading immediately."""
        self._stop.set()
        if self._lines is not None:
            self._lines.close()

    def stop_reconnecting(self) -> None:
        """Read the current connection to its end, but do not reconnect."""
        self._stop.set()

    def __iter__(self) -> Iterator[LogLine]:
        is_reconnect = False
        while not self._stop.is_set():
            try:
                if is_reconnect and self._get_pod().uid != self._uid:
                    return  # The pod was replaced.
                is_reconnect = self._follow
                yield from self._read()
                # The API server also ends the response normally when it loses the kubelet, so check whether the
                # container still runs.
                if not self._follow or "running" not in (self._get_pod().container.get("state") or {}):
                    return
            except errors.Unreachable:
                if not self._follow:
                    raise
            except errors.Refused as refusal:
                if refusal.status == 404 or self._stop.is_set():
                    return  # The pod was deleted.
                if not self._follow:
                    raise
            self._stop.wait(RECONNECT_SECONDS)

    def _get_pod(self) -> Worker:
        return Worker(self._transport.send(Request(method="GET", path=self._pod_path)).body)

    def _read(self) -> Iterator[LogLine]:
        query = dict(self._query)
        since = self._last
        if since:
            query["sinceTime"] = since
        elif self._tail is not None:
            query["tailLines"] = str(self._tail)
        self._lines = self._transport.stream(Request(method="GET", path=self._path, query=query))
        try:
            for raw in self._lines:
                line = log_lines.parse(self._pod, raw)
                if line.note:  # A note has no timestamp to resume from.
                    if line.text not in self._seen_notes:
                        self._seen_notes.add(line.text)
                        yield line
                    continue
                if line.time <= since:  # sinceTime has a resolution of one second.
                    continue
                self._last = line.time
                yield line
        finally:
            self._lines.close()


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A filter for log lines."""

    ranks: frozenset[int] | None = None
    tail: int | None = None
    """The number of lines to read from the end of each pod's log."""

    def includes(self, job: Job, worker: Worker) -> bool:
        """Return whether the worker's log may contain selected lines. Raises BadInput if it cannot show that."""
        if self.ranks is not None and job.spec.get("logFormat") == LogFormat.RAW:
            raise errors.BadInput(
                f"job {job.name} has spec.logFormat: Raw, so its pods' logs do not show the rank of a line",
                hint="remove --rank, or add --all to read each rank's log from the job's volume",
            )
        return self.ranks is None or any(job.can_have_run(worker.index, rank) for rank in self.ranks)


def is_only_on_volume(job: Job, workers: Sequence[Worker], selection: Selection) -> bool:
    """Return whether the job has had pods with selected lines, of which only the copy on its volume is left."""
    has_run = job.finished or job.suspended or (job.status.incarnation or 0) > 1
    has_storage = bool(job.spec.get("checkpoint"))
    return has_storage and has_run and not any(w.started and selection.includes(job, w) for w in workers)


def read(
    transport: Transport, job: Job, workers: Sequence[Worker], selection: Selection, *, previous: bool
) -> Iterator[LogLine]:
    """Yield the current logs of the workers, merged by timestamp."""
    chosen = [w for w in workers if selection.includes(job, w) and (w.started or previous)]
    sources = []
    for worker in chosen:
        log = PodLog(transport, job.namespace, worker.name, follow=False, previous=previous, tail=selection.tail)
        sources.append(_read_or_note(worker.name, log))
    yield from log_lines.filter_ranks(heapq.merge(*sources, key=lambda line: line.time), selection.ranks)


def _read_or_note(pod: str, log: PodLog) -> Iterator[LogLine]:
    try:
        yield from log
    except errors.Refused as refusal:
        reason = refusal.fields[0].message if refusal.fields else str(refusal)
        yield LogLine(pod, None, "", f"no log: {reason}", note=True)


class LogFollower:
    """Follows the logs of a job. It watches the job and its pods, and opens one log stream per selected pod."""

    def __init__(self, transport: Transport, job: Job, selection: Selection) -> None:
        self._transport = transport
        self._job = job
        self._members = job.members
        self._selection = selection
        self._reading: dict[str, str] = {}
        """Maps each pod name to the UID of the pod whose log is being read."""
        self._logs: dict[str, PodLog] = {}
        self._late_uids: set[str] = set()
        """UIDs of pods that started or were selected after following began. `tail` does not apply to them."""
        self._workers: dict[str, Worker] = {}
        """The latest state of every pod seen, by name."""
        self._merge: MergedStream[_Item] = MergedStream()

    def lines(self) -> Iterator[LogLine]:
        """Yield lines until the job has finished and the remaining output of its pods has been read."""
        selector = {"fieldSelector": f"metadata.name={self._job.name}"}
        since = [dict(self._job.raw)]
        self._merge.add(Watch(self._transport, paths.jobs(self._job.namespace), selector, since), _job_item)
        pods = paths.core(self._job.namespace, "pods")
        self._merge.add(Watch(self._transport, pods, paths.of_job(self._job.name)), _worker_item)
        last_activity = time.monotonic()
        finished = self._job.finished
        for item in self._merge.read(tick=0.25):
            match item:
                case LogLine():
                    yield from log_lines.filter_ranks([item], self._selection.ranks)
                    last_activity = time.monotonic()  # Set after the yield, because a pager may block it for minutes.
                case Worker():
                    self._workers[item.name] = item
                    yield from self._on_worker(item)
                case Job():
                    last_activity, finished = (time.monotonic(), True) if item.finished else (last_activity, finished)
                    yield from self._on_job(item)
                case _JobRemoved():
                    last_activity = time.monotonic()
                    finished = True
                case None:
                    pass
            only_watches_left = self._merge.open_sources == 2
            timeout = DRAIN_SECONDS if not only_watches_left or not self._reading else 2 * RECONNECT_SECONDS
            if finished and time.monotonic() - last_activity > timeout:
                return

    def _on_job(self, job: Job) -> Iterator[LogLine]:
        """Select pods again if the group's members changed, because ranks may have moved."""
        before = self._members
        self._members = job.members
        if self._members != before:
            for worker in self._workers.values():
                self._late_uids.add(worker.uid)
                yield from self._on_worker(worker)

    def _is_selected(self, worker: Worker) -> bool:
        """Return whether the pod could host a selected rank when following began, or hosts one now.

        Applying `can_have_run` to the current job would select every pod once the members have changed.
        """
        group_ranks = {rank // self._job.processes for rank in self._selection.ranks or ()}
        hosts_selected_rank = any(
            index == worker.index for group_rank, index in enumerate(self._members) if group_rank in group_ranks
        )
        return hosts_selected_rank or self._selection.includes(self._job, worker)

    def _on_worker(self, worker: Worker) -> Iterator[LogLine]:
        old = self._reading.get(worker.name)
        if old is not None and old != worker.uid:
            self._logs[
                worker.name
            ].stop_reconnecting()  # A reconnect would read the replacement pod, which has the same name.
        if not worker.started:
            self._late_uids.add(worker.uid)
        if not worker.started or old == worker.uid or not self._is_selected(worker):
            return
        if old is None and len(self._reading) >= MAX_STREAMS:
            raise errors.BadInput(
                f"job {self._job.name} has {self._job.workers} workers; at most {MAX_STREAMS} can be followed at once",
                hint="select ranks, for example --rank 0-7",
            )
        if old is not None:
            where = f" on {worker.node}" if worker.node else ""
            text = f"replaced by a new pod{where}"
            yield LogLine(worker.name, None, "", text, note=True)
        self._reading[worker.name] = worker.uid
        tail = self._selection.tail if old is None and worker.uid not in self._late_uids else None
        log = PodLog(self._transport, self._job.namespace, worker.name, follow=True, uid=worker.uid, tail=tail)
        self._logs[worker.name] = log
        self._merge.add(log, _line_item)


@dataclass(frozen=True, slots=True)
class _JobRemoved:
    """Signals that the job was deleted."""


_Item = LogLine | Worker | Job | _JobRemoved | None


def _job_item(event: WatchEvent) -> _Item:
    return _JobRemoved() if event.change is Change.DELETED else Job(event.raw)


def _worker_item(event: WatchEvent) -> _Item:
    return Worker(event.raw) if event.change is Change.UPDATED else None


def _line_item(line: LogLine) -> _Item:
    return line
