"""The jobs of a cluster, which the dashboard reads with the user's own credentials.

A job's history and stored logs are on its volume, which only a pod can read. One such pod serves all requests for a
job, and is deleted soon after the last of them.
"""

from __future__ import annotations

import copy
import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import PurePosixPath
from threading import Event, Lock, Thread
from typing import TYPE_CHECKING

from disttrain.dashboard import views
from disttrain.dashboard.files import HistoryReader
from disttrain.dashboard.logs import PODS, LogQuery, describe_log, read_stored_log
from disttrain.dashboard.text import clean_line
from disttrain.dashboard.views import JobEntry, Json
from disttrain.sdk import errors
from disttrain.sdk.job import Job, Worker
from disttrain_contract.usage import WorkerUsage

if TYPE_CHECKING:
    from disttrain.sdk.cluster import ClusterClient
    from disttrain.sdk.volume.files import JobFiles


IDLE_SECONDS = 20.0
"""How long a volume stays open without a request. Its pod uses quota, and may tie the volume to a node."""
FIRST_RETRY_SECONDS = 10.0
MAX_RETRY_SECONDS = 600.0
"""The back-off after a volume could not be read, without which each poll would start another pod."""
_JOB_ID = re.compile(r"([a-z0-9][-a-z0-9]*)/([a-z0-9][-a-z0-9]*)")


class VolumeReader:
    """The `FileReader` of a job's volume, which it opens on demand. It is thread-safe.

    Args:
        open_files: Opens the job's files.
        clock: Returns the time in seconds.
    """

    def __init__(self, open_files: Callable[[], JobFiles], clock: Callable[[], float] = time.monotonic) -> None:
        self._open_files = open_files
        self._clock = clock
        self._lock = Lock()
        self._files: JobFiles | None = None
        self._is_closed = False
        self._used_at = clock()
        self._error: errors.DisttrainError | None = None
        self._retry_seconds = 0.0

    def read(self, path: PurePosixPath, offset: int, limit: int) -> bytes:
        return self._use(lambda files: files.read(f"/{path}", offset, limit)) or b""

    def list_sizes(self, directory: PurePosixPath) -> Mapping[str, int]:
        found = self._use(lambda files: files.list(f"/{directory}")) or ()
        return {PurePosixPath(file.path).name: file.size or 0 for file in found}

    def release_if_idle(self) -> None:
        """Delete the pod if no request has used it for `IDLE_SECONDS`. The next request starts another."""
        if self._lock.acquire(blocking=False):
            try:
                if self._clock() - self._used_at >= IDLE_SECONDS:
                    self._release()
            finally:
                self._lock.release()

    def close(self) -> None:
        """Delete the pod, even if a request is waiting for it."""
        self._is_closed = True
        self._release()

    def _release(self) -> None:
        files = self._files
        self._files = None
        if files is not None:
            files.close()

    def _use[T](self, action: Callable[[JobFiles], T]) -> T | None:
        """Return the result of `action`, or None if the file does not exist."""
        with self._lock:
            if self._error is not None and self._clock() < self._used_at + self._retry_seconds:
                raise self._error.with_traceback(None)
            result = None
            try:
                files = self._files = self._files or self._open_files()
                result = None if self._is_closed else action(files)
            except errors.NoSuchFile:
                pass
            except errors.DisttrainError as error:
                self._release()
                self._error = error
                self._retry_seconds = min(max(FIRST_RETRY_SECONDS, 2 * self._retry_seconds), MAX_RETRY_SECONDS)
                raise
            finally:
                self._used_at = self._clock()
            self._error = None
            self._retry_seconds = 0.0
            return result


class ClusterSource:
    """The `Source` of a cluster's jobs, whose IDs are `NAMESPACE/NAME`. Call `close` to delete its pods."""

    def __init__(self, client: ClusterClient, *, all_namespaces: bool) -> None:
        self._client = client
        self._all_namespaces = all_namespaces
        self._histories: dict[str, HistoryReader] = defaultdict(HistoryReader)
        self._volumes: dict[str, VolumeReader] = {}
        self._closed = Event()
        Thread(target=self._release_idle_volumes, name="idle volumes", daemon=True).start()

    def list_jobs(self) -> list[JobEntry]:
        return [_make_entry(job) for job in self._client.list_jobs(all_namespaces=self._all_namespaces)]

    def get_job(self, job_id: str) -> tuple[JobEntry, Sequence[Worker]]:
        match = _JOB_ID.fullmatch(job_id)
        if match is None or not (self._all_namespaces or match[1] == self._client.namespace):
            raise errors.NotFound(f"the dashboard shows only jobs in namespace {self._client.namespace}", status=404)
        job = self._client.get_job(match[2], match[1])
        try:
            return _make_entry(job), self._client.workers(job)
        except errors.NotAllowed:
            return _make_entry(job), ()

    def measure_usage(self, entry: JobEntry, workers: Sequence[Worker]) -> Mapping[str, WorkerUsage]:
        return self._client.measure_usage(entry.job, workers)

    def read_history(self, job_id: str) -> Json:
        entry, workers = self.get_job(job_id)
        job = entry.job
        if not _has_files(job):
            return {"calls": []}
        version = (
            None if views.is_writing(entry, workers) else (job.status.incarnation, views.has_ended(entry, workers))
        )
        return self._histories[job.uid].read(self._get_volume(job), job.uid, version)

    def read_log(self, job_id: str, query: LogQuery) -> Json:
        entry, workers = self.get_job(job_id)
        if query.source != PODS and _has_files(entry.job):
            return read_stored_log(self._get_volume(entry.job), query, entry.job.created)
        started = {worker.name: worker for worker in workers if worker.started and query.source == PODS}
        if not started:
            return describe_log([], None, (), query)
        name = query.name if query.name in started else next(iter(started))
        # One more line shows whether there are earlier ones.
        tail = None if query.lines is None or query.search else query.lines + 1
        lines = [
            ("" if line.rank is None else f"[rank {line.rank}] ") + clean_line(line.text)
            for line in self._client.read_pod_log(entry.job, started[name], tail=tail)
        ]
        return describe_log(list(started), name, reversed(lines), query)

    def close(self) -> None:
        """Delete the pods that read volumes."""
        self._closed.set()
        for volume in list(self._volumes.values()):
            volume.close()

    def _get_volume(self, job: Job) -> VolumeReader:
        client = copy.copy(self._client)
        client.namespace = job.namespace
        volume = self._volumes.setdefault(job.uid, VolumeReader(partial(client.open_files, job.name)))
        if self._closed.is_set():
            volume.close()
        return volume

    def _release_idle_volumes(self) -> None:
        while not self._closed.wait(IDLE_SECONDS / 4):
            for volume in list(self._volumes.values()):
                volume.release_if_idle()


def _make_entry(job: Job) -> JobEntry:
    return JobEntry(id=f"{job.namespace}/{job.name}", job=job, location=job.namespace)


def _has_files(job: Job) -> bool:
    """Return whether workers may have written to a volume. Before that, a reader could get in their way."""
    status = job.status
    has_run = status.first_run_time or status.progress or (status.recovery and status.recovery.last) or job.succeeded
    return bool(job.spec.get("checkpoint") and has_run)
