"""Keeps the job directory of a pod without a volume in the bucket, on a thread of its own.

`App` holds back the start of the ranks until the pod has the job's files, and the report of success until the bucket
has the pod's. Ranks that are running never wait for this.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from disttrain_contract.env import WorkerEnv
from disttrain_contract.messages import Failure, RemoteCopy
from disttrain_runtime.agent.launch import get_job_directory
from disttrain_runtime.checkpoint.remote.job_files import PodFiles
from disttrain_runtime.checkpoint.remote.mirror import OUTAGES, make_remote_error
from disttrain_runtime.checkpoint.remote.store import StoreError, connect
from disttrain_runtime.errors import FencedError, StorageError, WorkerError
from disttrain_runtime.run_record import RunRecord

logger = logging.getLogger(__name__)

UPLOAD_SECONDS = 5.0
"""The pause between two uploads."""
RETRY_SECONDS = 2.0
POLL_SECONDS = 0.1
EXIT_HEARTBEAT_SECONDS = 0.5
EXIT_TIMEOUT_SECONDS = 3.0
"""How long a new incarnation waits for a heartbeat of a pod that has yet to make its last upload."""
_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """This pod's place in an incarnation."""

    incarnation: int
    group_rank: int
    workers: int
    keeps_ranks: bool
    """Whether ranks of an earlier incarnation continue, in this pod or in another one."""
    run: RunRecord


class FileSync:
    """The thread that drives `PodFiles`. No method blocks.

    Attributes:
        ready_incarnation: The latest incarnation whose ranks may start, or must fail with `failure`.
        failure: Why the pod cannot get the job's files or, once `is_closed`, could not store its own.
        problem: The current trouble with the bucket, for the status.
        is_closed: Whether the last upload has ended.
    """

    def __init__(self, worker: WorkerEnv, on_change: Callable[[], object]) -> None:
        """Start the thread, which calls `on_change` when an attribute has changed."""
        self._url = worker.run.checkpoint.remote or ""
        self._resume = worker.run.checkpoint.resume
        self._files = PodFiles(partial(connect, self._url), Path(get_job_directory(worker) or ""), worker.job_uid)
        self._on_change = on_change
        self._wake = threading.Event()
        self._request: JoinRequest | None = None
        self._joined: JoinRequest | None = None
        self._group_rank: int | None = None
        """The worker whose files this pod has."""
        self._is_closing = False
        self._has_uploaded_all = threading.Event()
        self._heartbeat = threading.Thread(target=self._send_exit_heartbeats, name="exit-heartbeat", daemon=True)
        self.ready_incarnation = 0
        self.failure: Failure | None = None
        self.problem: RemoteCopy | None = None
        self.is_closed = False
        threading.Thread(target=self._run, name="file-sync", daemon=True).start()

    def join(self, *, incarnation: int, group_rank: int, workers: int, keeps_ranks: bool, run: RunRecord) -> None:
        """Enter an incarnation. Call this once the ranks that do not continue have exited. It may be repeated."""
        request = JoinRequest(incarnation, group_rank, workers, keeps_ranks, run)
        if self._request is not None and request.incarnation <= self._request.incarnation:
            return
        self.failure = None
        if request.keeps_ranks and request.group_rank == self._group_rank:
            self.ready_incarnation = request.incarnation
        self._request = request
        self._wake.set()

    def leave_group(self) -> None:
        """Record that the pod has become a standby, whose files will be out of date."""
        self._group_rank = None

    def announce_exit(self) -> None:
        """Make the next incarnation wait for the last upload of this pod."""
        if self._heartbeat.ident is None and not self._has_uploaded_all.is_set():
            self._heartbeat.start()

    def close(self) -> None:
        """Start the last upload, which waits during an outage."""
        self._is_closing = True
        self._wake.set()

    def _run(self) -> None:
        with suppress(Exception):  # A replacement uses the time in which its ranks are being imported.
            self._files.download()
        failed_attempts = 0
        while not self.is_closed:
            self._wake.clear()
            request = self._request
            is_last = self._is_closing
            error = self._attempt(request, is_last=is_last)
            is_outage = isinstance(error, StoreError) and error.reason in OUTAGES
            failed_attempts = failed_attempts + 1 if error is not None and not is_outage else 0
            is_awaited = request is not None and self.ready_incarnation < request.incarnation
            if error is None or isinstance(error, WorkerError) or failed_attempts >= _ATTEMPTS:
                if is_last:
                    self._finish(error)
                elif error is not None and request is not None and request is self._request and is_awaited:
                    self.failure = _to_failure(error, "training was not started")
                    self.ready_incarnation = request.incarnation
                    self._joined = request
            self._on_change()
            self._wake.wait(UPLOAD_SECONDS if error is None else RETRY_SECONDS)

    def _attempt(self, request: JoinRequest | None, *, is_last: bool) -> Exception | None:
        try:
            if request is not None and request is not self._joined:
                self._join(request)
                if not is_last:
                    self.problem = None
                    return None
            self._upload(is_final=is_last)
        except WorkerError as error:
            return error
        except Exception as error:
            reason = error.reason if isinstance(error, StoreError) else "IOError"
            if self.problem is None or self.problem.reason != reason:
                logger.warning("this pod's files are not synchronized with the bucket: %s", error)
            self.problem = RemoteCopy(step=0, url=self._url, reason=reason, message=str(error))
            return error
        self.problem = None
        return None

    def _join(self, request: JoinRequest) -> None:
        files = self._files
        was_member = self._group_rank is not None
        files.begin(request.incarnation, request.group_rank, request.run, self._resume, was_member=was_member)
        self.problem = None
        if request.group_rank == 0 and not files.is_ready(0):
            self._wait_for_exits()
            files.write_base(request.run, self._resume)
        self._upload(is_final=False)
        if self.ready_incarnation < request.incarnation:
            pause = POLL_SECONDS
            while not files.is_ready(0 if request.keeps_ranks else request.workers):
                if self._wake.wait(pause) or self._is_closing:
                    return
                pause = min(1.1 * pause, RETRY_SECONDS)
            if self._is_closing or request is not self._request:
                return
            files.download()
            self._group_rank = request.group_rank
            self.ready_incarnation = max(self.ready_incarnation, request.incarnation)
            self._on_change()
        self._joined = request
        if request.group_rank == 0:
            with suppress(StoreError):
                files.delete_leftovers(is_complete=files.is_ready(request.workers))

    def _upload(self, *, is_final: bool) -> None:
        if not any(self._files.upload(is_final=is_final) for _ in range(3 * _ATTEMPTS)):
            raise OSError("files keep changing during their upload. Keep temporary files in $TMPDIR")

    def _wait_for_exits(self) -> None:
        seen: set[bytes] = set()
        deadline = 0.0
        while heartbeats := self._files.read_announced_exits():
            if heartbeats != seen:
                seen = heartbeats
                deadline = time.monotonic() + EXIT_TIMEOUT_SECONDS
            elif time.monotonic() > deadline:
                return
            time.sleep(POLL_SECONDS)

    def _send_exit_heartbeats(self) -> None:
        is_done = False
        while not is_done:
            is_done = self._has_uploaded_all.is_set()
            with suppress(StoreError):
                self._files.announce_exit(is_done=is_done)
            self._has_uploaded_all.wait(EXIT_HEARTBEAT_SECONDS)

    def _finish(self, error: Exception | None) -> None:
        self._has_uploaded_all.set()
        if self._heartbeat.is_alive():
            self._heartbeat.join()
        self.failure = _to_failure(error, "the program finished, but its files were not stored") if error else None
        with suppress(StoreError, WorkerError, OSError):
            if error is None and self._group_rank is not None and (names := self._files.find_conflicts()):
                message = (
                    f"several pods have written {', '.join(names[:3])}, and only the last version is kept. Without a "
                    "volume, write each file from one rank, or put the rank into its name"
                )
                logger.warning("%s", message)
                self.problem = RemoteCopy(step=0, url=self._url, reason="ConflictingFiles", message=message)
        self.is_closed = True


def _to_failure(error: Exception, consequence: str) -> Failure:
    message = f"{consequence}, because {error}"
    if not isinstance(error, WorkerError):
        error = make_remote_error(error.reason, message) if isinstance(error, StoreError) else StorageError(message)
    return Failure(
        rank=0,
        local_rank=0,
        exit_code=error.exit_code,
        failure_class=error.failure_class,
        message=str(error),
        fenced_by=error.fenced_by if isinstance(error, FencedError) else None,
    )
