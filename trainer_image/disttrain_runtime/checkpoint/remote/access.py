"""`RemoteAccess`: one rank's uploads and downloads, and how long it waits for remote storage that fails.

`CheckpointStore` owns it. A `Mirror` carries out each request. This module decides which errors are waited out, which
end the job, and what is reported to the agent. Nothing here is collective.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.messages import RemoteCopy
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, FileEntry
from disttrain_runtime.checkpoint.remote.mirror import FileUpload, Mirror, MirrorProcess, make_remote_error
from disttrain_runtime.checkpoint.remote.mirror_request import ChosenStepAction, MirrorRequest, MirrorResponse
from disttrain_runtime.checkpoint.remote.objects import SMALL_FILE_BYTES
from disttrain_runtime.checkpoint.remote.patience import DENIED, MISTAKES, OUTAGES, may_pass
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.errors import EntrypointError, PeerGoneError
from disttrain_runtime.rank.reporting import Reporter

OUTAGE_WAIT_SECONDS = 300.0
"""How long one incarnation waits for remote storage. The next one waits again, before this would count as a hang."""
_OUTAGE_RETRY_SECONDS = 3.0


class RemoteAccess:
    """One rank's access to `spec.checkpoint.remote`. Only `upload_files` requires that the job has this field.

    Attributes:
        has_committed: Whether this rank has committed a checkpoint, so that its job is not new. The owner sets it.
    """

    def __init__(self, config: WorkerConfig, reporter: Reporter, is_cancelled: Callable[[], bool]) -> None:
        """`is_cancelled` ends a wait for remote storage."""
        self._config = config
        self._reporter = reporter
        self._is_cancelled = is_cancelled
        self._identity = config.identity
        self._outlives_pod = config.run.checkpoint.directory_outlives_pod
        self._mirror: Mirror | None = None
        self._file_uploader = MirrorProcess()
        self._file_upload: FileUpload | None = None
        self._denied_since: float | None = None
        self.has_committed = False

    @property
    def _job_dir(self) -> Path:
        assert self._config.job_dir is not None
        return self._config.job_dir

    def join(self, identity: JobIdentity) -> None:
        """Attach to a new process group."""
        self._identity = identity

    def request_for_step(self, fence: Fence, action: ChosenStepAction, step: int, call: str = "") -> MirrorResponse:
        """Carry out a part of `resumeFromStep`, and wait during an outage. See `make_remote_error` for the errors."""
        if (mirror := self._open_mirror(call)) is None:
            return MirrorResponse()
        response = self._retry_in_outage(partial(mirror.request_for_step, fence, action, step))
        if response.reason:
            raise make_remote_error(response.reason, f"training was not started, because {response.message}")
        return response

    def create_fetch(
        self, fence: Fence, expected: ExpectedCheckpoint, call: str, only_step: int | None
    ) -> Callable[[Collection[str], int], MirrorResponse] | None:
        """Return the function with which `search` downloads a checkpoint, or None without remote storage."""
        if (mirror := self._open_mirror(call)) is None:
            return None
        # It waits during an outage, because a start at step 0 could supersede existing work.
        return lambda avoid, after_step: self._retry_in_outage(
            partial(mirror.fetch, fence, expected, avoid, after_step, only_step)
        )

    def check_access(self, fence: Fence, call: str) -> None:
        """Raise EntrypointError if the store refuses a new job. An outage is no reason to keep it from training."""
        if (mirror := self._open_mirror(call)) is None:
            return
        started = time.monotonic()
        while (response := mirror.check_access(fence)).reason in MISTAKES:
            if not self._wait_for_retry(response.reason, started):
                raise EntrypointError(f"training was not started, because {response.message}")

    def upload(self, fence: Fence, step: int, call: str, best_steps: tuple[int, ...] | None, *, is_new: bool) -> None:
        """Start uploading a committed checkpoint. See `CheckpointStore.upload`."""
        if (mirror := self._open_mirror(call)) is not None:
            mirror.best_steps = () if self._outlives_pod else best_steps
            self._report_uploads(mirror.offer(fence, step, is_new=is_new))

    def upload_files(self, draft: Path, step: int, files: Sequence[FileEntry]) -> FileUpload:
        """Return the upload of the large ones of a rank's files. Any rank may call this. It cancels the last one."""
        if self._file_upload is not None and self._file_upload.result is None:  # Its call has ended with an exception.
            self._file_uploader.close()  # Otherwise its response would be taken for the response of this upload.
        call = draft.parent.name if draft.parent.name.startswith(paths.CALL_PREFIX) else ""
        url, root_url, locks = self._locate_remote(call)
        holder = FenceHolder(self._identity.job_uid, self._identity.incarnation)
        request = MirrorRequest(
            url=url, root_url=root_url, locks=locks, job_dir=str(self._job_dir), holder=holder, claimant="",
            step=step, draft=str(draft), files=tuple(entry for entry in files if entry.bytes > SMALL_FILE_BYTES),
        )  # fmt: skip
        self._file_upload = FileUpload(self._file_uploader, request, time.monotonic() + OUTAGE_WAIT_SECONDS)
        return self._file_upload

    def poll_uploads(self) -> None:
        """Report the uploads that have ended."""
        if self._mirror is not None:
            self._report_uploads(self._mirror.poll())

    def wait_for_uploads(self, *, is_result: bool = True) -> None:
        """Wait for the last upload. Unless it is the result of training, it may fail.

        Raises:
            WorkerError: The result is not in remote storage, so the job must not succeed. See `make_remote_error`.
        """
        started = time.monotonic()
        while self._mirror is not None and (events := self._mirror.flush()):
            self._report_uploads(events)
            last = events[-1]
            has_time = time.monotonic() - started < self._config.run.grace_seconds / 2
            if not is_result and not self._outlives_pod and last.reason in OUTAGES and has_time:
                continue
            if not last.reason or not is_result:
                return
            if not self._wait_for_retry(last.reason, started):
                place = "on the volume" if self._outlives_pod else "in its pod"
                message = f"training finished, but step {last.step} is only {place}, because {last.message}"
                # A corrected variable would otherwise make it a new run.
                if last.reason in MISTAKES and self._outlives_pod:
                    message += ". Then run the job again with --checkpoint-resume Always, which keeps this result"
                raise make_remote_error(last.reason, message)

    def stop_uploads(self) -> None:
        """Cancel the upload in progress. Call this before uploading from the directory of another call."""
        if self._mirror is not None:
            self._mirror.close()
            self._mirror = None

    def _retry_in_outage(self, request: Callable[[], MirrorResponse]) -> MirrorResponse:
        """Repeat a request while its error may pass. Raises EntrypointError if the store refuses a new job."""
        started = time.monotonic()
        access = RemoteCopy(step=0, url=self._config.run.checkpoint.remote or "")
        response = request()
        while response.reason in (*OUTAGES, DENIED):
            self._report_uploads([replace(access, reason=response.reason, message=response.message)])
            if not self._wait_for_retry(response.reason, started):
                break
            response = request()
        if response.reason == DENIED and self._identity.incarnation == 1 and not self.has_committed:
            raise EntrypointError(f"training was not started, because {response.message}")
        return response

    def _wait_for_retry(self, reason: str, started: float) -> bool:
        """Return whether to repeat a failed request, after a pause. Raises PeerGoneError if the group ends."""
        now = time.monotonic()
        if reason != DENIED:
            self._denied_since = None
        elif self._denied_since is None or self._denied_since < started:
            self._denied_since = now
        if not may_pass(reason, now - (self._denied_since or now)) or now - started > OUTAGE_WAIT_SECONDS:
            return False
        time.sleep(_OUTAGE_RETRY_SECONDS)
        if self._is_cancelled():
            raise PeerGoneError("the group ended while rank 0 was waiting for remote storage")
        return True

    def _open_mirror(self, call: str) -> Mirror | None:
        checkpoint = self._config.run.checkpoint
        if self._mirror is None and checkpoint.remote is not None:
            url, root_url, locks = self._locate_remote(call)
            self._mirror = Mirror(
                url, self._job_dir, checkpoint.keep, run=self._identity.describe_run(self._config.run),
                resume=checkpoint.resume, call=call, root_url=root_url, locks=locks,
            )  # fmt: skip
        return self._mirror

    def _locate_remote(self, call: str) -> tuple[str, str, str]:
        """Return the `url`, `root_url` and `locks` of a `MirrorRequest`. The latter two are common to all stages."""
        stage = f"/{self._config.run.stage}" if self._config.run.stage else ""
        url = (self._config.run.checkpoint.remote or "").rstrip("/")
        locks = ""
        if self._config.run.checkpoint.has_directory_per_pod:
            locks = f"{str(self._job_dir).removesuffix(stage)}/{paths.UPLOAD_LOCKS}"
        return f"{url}/{call}" if call else url, url.removesuffix(stage), locks

    def _report_uploads(self, events: list[RemoteCopy]) -> None:
        for event in events:
            self._reporter.report_remote_copy(event)
