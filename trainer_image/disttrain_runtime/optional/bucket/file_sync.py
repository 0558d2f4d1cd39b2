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
from disttrain_contract.messages import Failure, FileWarning, RemoteCopy
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.checkpoint.remote.mirror import make_remote_error
from disttrain_runtime.checkpoint.remote.patience import DENIED, may_pass
from disttrain_runtime.checkpoint.remote.store import StoreError, connect
from disttrain_runtime.errors import FencedError, StaleFileError, StorageError, WorkerError
from disttrain_runtime.optional.bucket.job_files import PodFiles
from disttrain_runtime.run_record import RunRecord

logger = logging.getLogger(__name__)

UPLOAD_SECONDS = 5.0
"""The interval of the uploads. All pods begin them at the same time, so that their files belong together."""
MAX_DELAY_SECONDS = 30.0
"""How long an upload waits for the script to finish writing."""
RESULT_WAIT_SECONDS = 300.0
"""How long a pod keeps a result that the bucket refuses, so that a quota or a permission can be corrected."""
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
    run: RunRecord


class FileSync:
    """The thread that drives `PodFiles`. No method blocks.

    Attributes:
        ready_incarnation: The latest incarnation whose ranks may start, or must fail with `failure`.
        failure: Why the ranks must not start or go on or, once `is_closed`, why the pod has not succeeded.
        warning: Why the result can differ from that with a shared directory, for the status.
        problem: The current trouble with the bucket, for the status.
        is_prefetching: Whether the first download is still in progress.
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
        self._announced: JoinRequest | None = None
        self._joined: JoinRequest | None = None
        self._is_member = False
        self._is_standby = False
        self._is_closing = False
        self._is_result = False
        self._has_uploaded_all = threading.Event()
        self._heartbeat: threading.Thread | None = None
        self.ready_incarnation = 0
        self.failure: Failure | None = None
        self.warning: FileWarning | None = None
        self.problem: RemoteCopy | None = None
        self.is_prefetching = True
        self.is_closed = False
        self._retry_until = 0.0
        self._was_denied = False
        threading.Thread(target=self._run, name="file-sync", daemon=True).start()

    def join(self, incarnation: int, group_rank: int, workers: int, run: RunRecord, *, needs_files: bool) -> None:
        """Enter an incarnation. Call this once the ranks of the previous one have exited. It may be repeated.

        Without `needs_files`, the ranks of a pod that keeps its place do not wait for the bucket.
        """
        previous = self._request
        if previous is not None and incarnation <= previous.incarnation:
            return
        self.failure = None
        self._request = JoinRequest(incarnation, group_rank, workers, run)
        keeps_place = previous is not None and self._is_member and previous.group_rank == group_rank
        if keeps_place and not needs_files and self._joined is not None:
            self.ready_incarnation = incarnation
        self._is_member = True
        self._wake.set()

    def leave_group(self) -> None:
        """Record that the pod has become a standby, whose files will be out of date."""
        self._is_standby = True
        if self._is_member:
            self._is_member = False
            self._wake.set()

    def announce_exit(self) -> None:
        """Make the next incarnation wait for the last upload of this pod."""
        if self._is_member and not self.is_closed and not (self._heartbeat and self._heartbeat.is_alive()):
            self._has_uploaded_all.clear()
            self._heartbeat = threading.Thread(target=self._send_exit_heartbeats, name="exit-heartbeat", daemon=True)
            self._heartbeat.start()

    def close(self, *, is_result: bool) -> None:
        """Start the last upload, which waits during an outage."""
        self._retry_until = time.monotonic() + RESULT_WAIT_SECONDS * is_result
        self._is_result = is_result
        self._is_closing = True
        self._wake.set()

    def _run(self) -> None:
        failed_attempts = 0
        denied_since = time.monotonic()
        while not self.is_closed:
            self._wake.clear()
            request = self._request
            is_last = self._is_closing
            if request is None and not is_last:
                with suppress(Exception):  # The group then waits only for the latest changes when this pod joins it.
                    self._files.prefetch(is_standby=self._is_standby)
            self.is_prefetching = False
            error = self._attempt(request, is_last=is_last)
            reason = error.reason if isinstance(error, StoreError) else ""
            if reason != DENIED or not self._was_denied:
                denied_since = time.monotonic()
            self._was_denied = reason == DENIED
            is_patient = may_pass(reason, time.monotonic() - denied_since) or time.monotonic() < self._retry_until
            failed_attempts = failed_attempts + 1 if error is not None and not is_patient else 0
            is_decided = error is None or isinstance(error, WorkerError) or failed_attempts >= _ATTEMPTS
            is_current = request is self._request and self._is_member
            prevents_training = is_current and (request is not self._joined or isinstance(error, StaleFileError))
            if is_decided and is_last:
                if error is not None or request is self._joined or not self._is_result:
                    self._finish(error)
            elif is_decided and error is not None and request is not None and prevents_training:
                self.failure = _to_failure(error, "training was not started", is_first_start=request.incarnation == 1)
                self.ready_incarnation = request.incarnation
            self._on_change()
            pause = UPLOAD_SECONDS - time.time() % UPLOAD_SECONDS  # noqa: TID251 - other pods have this clock too
            self._wake.wait(pause if error is None else RETRY_SECONDS)

    def _attempt(self, request: JoinRequest | None, *, is_last: bool) -> Exception | None:
        try:
            # A result counts only in the incarnation that has made it.
            must_join = self._is_result if is_last else self._is_member and self.failure is None
            if request is not None and request is not self._joined and must_join:
                self._join(request, is_last=is_last)
                if not is_last or request is not self._joined:
                    self.problem = None
                    return None
            if is_last:
                self._upload(is_final=True)
            elif not self._is_member:
                self._leave()
            elif request is not None and request is self._joined:
                self._upload_between_saves()
            if request is self._joined and request is not None and (self._is_result if is_last else self._is_member):
                self._check_files(request, is_last=is_last)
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

    def _join(self, request: JoinRequest, *, is_last: bool) -> None:
        files = self._files

        def wait_until(condition: Callable[[], bool]) -> bool:
            pause = POLL_SECONDS
            while not condition():
                if self._wake.wait(pause):
                    return False
                pause = min(1.1 * pause, RETRY_SECONDS)
            return request is self._request and is_last == self._is_closing

        if request is not self._announced:
            files.begin(request.incarnation, request.group_rank, request.workers, request.run, self._resume)
            self.problem = None
            with suppress(FencedError):  # The group has gone on without this pod.
                self._upload(is_final=True)
            self._has_uploaded_all.set()  # The pod was about to leave, but is a member again.
            files.announce_ready()
            self._announced = request
        if request.group_rank == 0 and not files.has_base():
            if not wait_until(files.has_all_workers):
                return
            self._wait_for_exits()
            files.write_base(request.run, self._resume)
        if not wait_until(files.has_base):
            return
        files.enter(has_ranks=self.ready_incarnation >= request.incarnation)
        self._joined = request
        self.ready_incarnation = max(self.ready_incarnation, request.incarnation)
        self._on_change()
        if request.group_rank == 0:
            with suppress(StoreError):
                files.delete_leftovers()
            self._check_files(request, is_last=False)

    def _leave(self) -> None:
        has_files, self._joined = self._joined is not None, None
        try:
            if has_files:
                self._upload(is_final=True)
        finally:
            self._has_uploaded_all.set()

    def _check_files(self, request: JoinRequest, *, is_last: bool) -> None:
        """Compare the files of all pods. The first worker does it while they run, and each pod when it has finished."""
        if is_last or request.group_rank == 0:
            self.warning = self._files.compare_pods() or self.warning

    def _upload(self, *, is_final: bool) -> None:
        has_succeeded = is_final and self._is_result and self._request is self._joined
        if not any(self._files.upload(is_final=is_final, has_succeeded=has_succeeded) for _ in range(3 * _ATTEMPTS)):
            raise OSError("files keep changing during their upload. Keep temporary files in $TMPDIR")

    def _upload_between_saves(self) -> None:
        deadline = time.monotonic() + MAX_DELAY_SECONDS
        while self._files.is_being_written() or not self._files.upload():
            if self._wake.wait(0.5):
                return
            if time.monotonic() > deadline:
                self._upload(is_final=False)
                return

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
        self._is_member = False
        self._has_uploaded_all.set()
        if self._heartbeat is not None:
            self._heartbeat.join()
        self.failure = _to_failure(error, "the program finished, but its files were not stored") if error else None
        self.is_closed = True


def _to_failure(error: Exception, consequence: str, *, is_first_start: bool = False) -> Failure:
    message = f"{consequence}, because {error}"
    if isinstance(error, StoreError):
        error = make_remote_error(error.reason, message, is_first_start=is_first_start)
    elif not isinstance(error, WorkerError):
        error = StorageError(message)
    return Failure(
        rank=0,
        local_rank=0,
        exit_code=error.exit_code,
        failure_class=error.failure_class,
        message=str(error),
        fenced_by=error.fenced_by if isinstance(error, FencedError) else None,
    )
