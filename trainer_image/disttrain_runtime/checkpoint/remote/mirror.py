"""A rank's client for the mirror process (`mirror_main`), which transfers checkpoints to and from remote storage.

Uploads never block training: `offer` announces a commit, and `poll` collects results and retries failures.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from pathlib import Path

from typing_extensions import override

from disttrain_contract.env import ResumePolicy
from disttrain_contract.messages import RemoteCopy
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.helper_process import HelperDiedError, HelperProcess
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint
from disttrain_runtime.checkpoint.remote.mirror_main import FENCED
from disttrain_runtime.checkpoint.remote.mirror_request import (
    ChosenStepAction,
    MirrorRequest,
    MirrorResponse,
    decode_response,
)
from disttrain_runtime.checkpoint.remote.patience import DENIED, MISTAKES, OUTAGES, may_pass
from disttrain_runtime.errors import EntrypointError, FencedError, RemoteOutageError, StorageError, WorkerError
from disttrain_runtime.run_record import RunRecord

PROGRAM = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from disttrain_runtime.checkpoint.remote.mirror_main import main; main(int(sys.argv[2]), int(sys.argv[3]))"
)
"""Runs isolated (-I) but with site packages, which provide obstore outside a pod."""
RETRY_SECONDS = 30.0
"""The delay before a failed upload is retried, unless a newer checkpoint is offered first."""
FLUSH_TIMEOUT_SECONDS = 240.0
"""How long the end of training waits for an upload to progress. Twice this is below the limit for a hang."""
CHECK_SECONDS = 20.0
"""How long a job that can start from its volume waits to learn whether its credentials are accepted."""


def make_remote_error(reason: str, message: str, *, is_first_start: bool = False) -> WorkerError:
    """Return the error for a failed request that the job cannot do without. Its class decides about a retry.

    After its first start, a job has had access to its bucket, so a denial is no mistake in the job.
    """
    if reason in OUTAGES:
        return RemoteOutageError(message)
    if reason in MISTAKES and (is_first_start or reason != DENIED):
        return EntrypointError(message)
    return FencedError(message) if reason == FENCED else StorageError(message)


class MirrorProcess(HelperProcess):
    """The handle on the mirror process."""

    task = "copies checkpoints to remote storage"

    @override
    def command(self) -> list[str]:
        return ["-I", "-c", PROGRAM]


class Mirror:
    """Uploads one checkpoint at a time.

    Of the checkpoints committed during an upload, only the newest is uploaded next.
    """

    def __init__(
        self,
        url: str,
        job_dir: Path,
        keep: int,
        clock: Callable[[], float] = time.monotonic,
        *,
        run: RunRecord | None = None,
        resume: str = ResumePolicy.IF_UNFINISHED,
        call: str = "",
        root_url: str = "",
        locks: str = "",
    ) -> None:
        """See `MirrorRequest` for the arguments."""
        self._root_url = root_url
        self._locks = locks
        self._run = run
        self._resume = resume
        self._call = call
        self._url = url
        self._job_dir = job_dir
        self._keep = keep
        self._clock = clock
        self._process = MirrorProcess()
        self._fence: Fence | None = None
        self._uploading_step: int | None = None
        self._target_step: int | None = None
        """The step to upload. It stays set until the upload succeeds."""
        self._not_before = 0.0
        self._is_upload_outdated = False
        """Whether the checkpoint that is being uploaded has since been replaced on the volume."""
        self.best_steps: tuple[int, ...] | None = ()
        """See `RemoteCheckpoints.copy`."""

    @property
    def pid(self) -> int | None:
        """The PID of the mirror process, or None if it has not been started."""
        return self._process.pid

    def fetch(
        self,
        fence: Fence,
        expected: ExpectedCheckpoint,
        avoid: Collection[str],
        after_step: int = -1,
        chosen_step: int | None = None,
    ) -> MirrorResponse:
        """Download the newest matching checkpoint to the volume and wait for it. Cancels an upload in progress.

        Args:
            fence: Guards the commit on the volume.
            expected: The fields that the checkpoint must match.
            avoid: Names of remote checkpoints that were downloaded before and could not be loaded.
            after_step: Only a later checkpoint is downloaded.
            chosen_step: Only this step is downloaded.
        """
        return self._request(fence, expected, avoid, after_step, chosen_step)

    def request_for_step(self, fence: Fence, action: ChosenStepAction, step: int) -> MirrorResponse:
        """Carry out a part of `resumeFromStep`, and wait for it."""
        return self._request(fence, None, (), chosen_step=step, action=action)

    def check_access(self, fence: Fence) -> MirrorResponse:
        """Try the permissions that an upload needs, for a limited time."""
        return self._request(fence, None, ())

    def _request(
        self,
        fence: Fence,
        expected: ExpectedCheckpoint | None,
        avoid: Collection[str],
        after_step: int = -1,
        chosen_step: int | None = None,
        action: ChosenStepAction | None = None,
    ) -> MirrorResponse:
        if self._uploading_step is not None:  # Otherwise the upload's response would be mistaken for ours.
            self._process.close()
            self._uploading_step = None
        request = MirrorRequest(
            url=self._url, job_dir=str(self._job_dir), holder=fence.holder, claimant=fence.claimant,
            expected=expected, avoid=tuple(avoid), run=self._run, resume=self._resume, call=self._call,
            after_step=after_step, chosen_step=chosen_step, action=action, root_url=self._root_url,
        )  # fmt: skip
        try:
            self._process.send_request(request.send)
            if expected is None and action is None and not self._process.has_response(CHECK_SECONDS):
                self._process.close()
                return MirrorResponse(reason="RemoteSlow")
            return decode_response(self._process.read_response())
        except (HelperDiedError, OSError) as error:
            return _make_died_response(0, error)

    def offer(self, fence: Fence, step: int, *, is_new: bool = False) -> list[RemoteCopy]:
        """Schedule the upload of a committed step, and return the results of finished uploads.

        `is_new` means that the step was just committed, so an upload of it that is in progress has older contents.
        """
        self._is_upload_outdated |= is_new and self._uploading_step == step
        self._fence = fence
        self._target_step = step
        self._not_before = 0.0
        return self.poll()

    def poll(self) -> list[RemoteCopy]:
        """Return the results of finished uploads and start the next one if it is due. Never blocks."""
        events = self._receive_result() if self._uploading_step is not None and self._process.has_response() else []
        if self._uploading_step is None and self._target_step is not None and self._clock() >= self._not_before:
            events += self._start_upload(self._target_step)
        return events

    def flush(self, timeout: float = FLUSH_TIMEOUT_SECONDS) -> list[RemoteCopy]:
        """Wait until the last upload ends or makes no progress for `timeout` seconds, and return the results."""
        self._not_before = 0.0
        events = self.poll()
        while self._uploading_step is not None and (
            self._process.has_response(timeout) or self._process.poll_progress()
        ):
            events += self.poll()
        if self._uploading_step is not None:
            message = f"the upload to {self._url} made no progress for {timeout:.0f} s: check the network"
            events.append(
                self._make_event(MirrorResponse(step=self._uploading_step, reason="RemoteSlow", message=message))
            )
        return events

    def close(self) -> None:
        """Kill the mirror process. An unfinished upload has no manifest and is ignored."""
        self._uploading_step = self._target_step = None
        self._process.close()

    def _start_upload(self, step: int) -> list[RemoteCopy]:
        assert self._fence is not None
        self._is_upload_outdated = False
        request = MirrorRequest(
            url=self._url, job_dir=str(self._job_dir), holder=self._fence.holder, claimant=self._fence.claimant,
            keep=self._keep, step=step, run=self._run, resume=self._resume, call=self._call,
            best_steps=self.best_steps, root_url=self._root_url, locks=self._locks,
        )  # fmt: skip
        try:
            self._process.send_request(request.send)
        except (HelperDiedError, OSError) as error:
            return [self._record_result(_make_died_response(step, error))]
        self._uploading_step = step
        return []

    def _receive_result(self) -> list[RemoteCopy]:
        assert self._uploading_step is not None
        try:
            response = decode_response(self._process.read_response())
        except HelperDiedError as error:
            response = _make_died_response(self._uploading_step, error)
        self._uploading_step = None
        return [self._record_result(response)]

    def _record_result(self, response: MirrorResponse) -> RemoteCopy:
        # A newer checkpoint is not delayed by the failure of an older one.
        if self._target_step == response.step and not self._is_upload_outdated:
            if response.reason:
                self._not_before = self._clock() + RETRY_SECONDS
            else:
                self._target_step = None
        return self._make_event(response)

    def _make_event(self, response: MirrorResponse) -> RemoteCopy:
        return RemoteCopy(
            step=response.step, url=self._url, digest=response.digest, reason=response.reason, message=response.message
        )


class FileUpload:
    """Uploads one rank's files of a checkpoint that has no manifest yet.

    Attributes:
        retry_until: The monotonic time until which an outage is waited out.
        result: The outcome, or None while the upload is in progress.
    """

    def __init__(self, process: MirrorProcess, request: MirrorRequest, retry_until: float) -> None:
        self._process = process
        self._request = request
        self._is_sent = False
        self._failing_since: float | None = None
        self.retry_until = retry_until
        self.result = None if request.files else MirrorResponse()

    def poll(self, timeout: float) -> MirrorResponse | None:
        """Start the upload if necessary, wait up to `timeout` seconds, and return `result`."""
        try:
            if self.result is None and not self._is_sent:
                self._process.send_request(self._request.send)
                self._is_sent = True
            if self.result is None and self._process.has_response(timeout):
                self._is_sent = False
                response = decode_response(self._process.read_response())
                now = time.monotonic()
                self._failing_since = self._failing_since or now
                if not may_pass(response.reason, now - self._failing_since) or now > self.retry_until:
                    self.result = response
                elif response.reason == DENIED:  # Unlike an outage, it comes at once.
                    time.sleep(timeout)
        except (HelperDiedError, OSError) as error:
            self.result = _make_died_response(0, error)
        return self.result


def _make_died_response(step: int, error: Exception) -> MirrorResponse:
    return MirrorResponse(step=step, reason="RemoteFailed", message=str(error))
