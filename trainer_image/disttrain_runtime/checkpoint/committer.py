"""`Committer`: opens the drafts of checkpoints, commits them in the background and reports the outcomes.

The ranks write their files into a draft. Rank zero then commits it: a background thread makes the files durable, adds
the manifest and renames the draft under the fence.
"""

from __future__ import annotations

import errno
import math
import time
import uuid
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import space, stored_snapshots
from disttrain_runtime.checkpoint.commit import (
    apply_retention,
    classify_os_error,
    commit_draft,
    describe_os_error,
    make_checkpoint_event,
)
from disttrain_runtime.checkpoint.drafts import CheckpointOverwrittenError, ScriptCheckpoint, seal_draft
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import NO_FINGERPRINT, NO_SAMPLING, FileEntry, Manifest, RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier
from disttrain_runtime.checkpoint.remote.mirror import FileUpload
from disttrain_runtime.checkpoint.saved_steps import CurrentCall, SavedSteps
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.volume import PARTIAL_MARKER, Volume
from disttrain_runtime.checkpoint.writer import SLOW_SAVE_SECONDS, BackgroundWriter
from disttrain_runtime.system.schedule import StepTime
from disttrain_runtime.system.volume_state import is_volume_hanging
from disttrain_runtime.system.wording import name_storage

MAX_PENDING_COMMITS = 2
"""A script that saves faster than the volume can make its files durable waits, so that drafts do not pile up."""


class Committer:
    """The saves of one process. Use it from the main thread. Rank zero calls `create_draft` and then `commit`.

    Attributes:
        pending: The background work whose outcome has not been reported yet, from oldest to newest.
        deferred_claim: Claims the volume after a recovery from memory.
        committed_step: The latest step of the current call that this rank has committed or restored.
    """

    def __init__(
        self,
        call: CurrentCall,
        store: CheckpointStore,
        steps: SavedSteps,
        writer: BackgroundWriter,
        clock: Callable[[], float],
    ) -> None:
        self._call = call
        self._store = store
        self._steps = steps
        self._writer = writer
        self._clock = clock
        self.verifier = ReadBackVerifier(is_urgent=lambda: self._is_waiting)
        self._is_waiting = False
        self.pending: deque[Future[Checkpoint | CheckpointProblem | None]] = deque()
        self._slow_seconds = SLOW_SAVE_SECONDS
        self.stalled_seconds = 0.0
        self._result_deadline: float | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the outcomes of the last training call."""
        self._has_failed = self._is_volume_error = False
        self._commit_seconds = 0.0
        self.deferred_claim: Callable[[], None] | None = None
        self.committed_step: int | None = None

    @property
    def is_committing(self) -> bool:
        """Whether a draft is open or the background thread is at work."""
        return bool(self._steps.drafts) or not all(commit.done() for commit in self.pending)

    @property
    def save_seconds(self) -> float:
        """The duration of the last save until its commit, or a lower bound, or 0. Only rank zero knows it."""
        history = self._store.tuner.history
        return self._commit_seconds or (history.save_seconds if history is not None else self._store.save_seconds)

    @property
    def problem(self) -> CheckpointProblem | None:
        """Why the last save has failed, or None if it has not."""
        return self._store.problem

    @property
    def has_volume_failed(self) -> bool:
        """Whether the last save has failed because of the volume, so that the same save may succeed later."""
        return self._has_failed and self._is_volume_error

    def choose_result_deadline(self) -> float:
        """Return the `time.monotonic` until which a result waits for the volume.

        The calls of a sweep share one wait, until the volume has taken a checkpoint again.
        """
        if self._result_deadline is None:
            self._result_deadline = time.monotonic() + space.get_wait_seconds()
        return self._result_deadline

    def export_schedule(self) -> tuple[int, float] | None:
        """Return the step and the age in seconds of the last save, or None unless this rank knows that it succeeded."""
        last = self._store.last_save
        if self._store.fence is None or self._steps.drafts or self.pending or self._has_failed or math.isinf(last.at):
            return None
        return last.step, self._clock() - last.at

    def start_claim(self) -> None:
        """Run `deferred_claim`, if there is one, before any further commit."""
        claim, self.deferred_claim = self.deferred_claim, None
        if claim is not None:
            self.pending.append(self._writer.executor.submit(claim))

    def name_draft(self, step: int) -> str:
        """Begin the save of `step`, and return the name of its draft. This does not write to the volume."""
        self._store.last_save = StepTime(step, self._clock())
        self._steps.last_draft_step = step
        self._writer.poll_progress()
        name = f"{step:08d}-{uuid.uuid4().hex[:8]}"
        self._steps.drafts[self._call.open_call().draft_path(name)] = time.monotonic()
        return name

    def upload_files(self, draft: Path, step: int, files: Sequence[FileEntry]) -> FileUpload:
        """Return the upload of a rank's large files, in a job without a volume."""
        self._slow_seconds = math.inf  # The background thread is idle, and the upload has its own time limits.
        return self._store.remote.upload_files(draft, step, files)

    def create_draft(self, step: int, *, is_lazy: bool = False) -> Path | None:
        """Return an empty directory on the volume for the checkpoint of `step`, into which any rank may write.

        For a checkpoint that the script writes elsewhere, call this before the script's save. If that is interrupted,
        the draft shows it. With `is_lazy`, the directory is left to `BackgroundWriter.write_files`.

        Returns:
            None if there is no volume, or if it has failed, which is then reported.
        """
        if self._call.config.job_dir is None:
            return None
        self.start_claim()
        self._wait_for_commits(MAX_PENDING_COMMITS - 1)
        self._store.last_save = StepTime(step, self._clock())
        name = ""
        try:
            name = self.name_draft(step)
            return self._call.open_call().draft_path(name) if is_lazy else self._call.open_call().open_draft(name)
        except OSError as error:
            if name:  # No save is due while a draft is open.
                self.discard(self._call.open_call().draft_path(name))
            self._report(self._describe_problem(step, error))
            return None

    def backdate_draft(self, draft: Path, seconds: float) -> None:
        """Count a result of `create_draft` as `seconds` older."""
        self._steps.drafts[draft] -= seconds

    def commit(
        self,
        draft: Path,
        step: int,
        *,
        source: Path | None = None,
        is_finished: bool = False,
        written: Callable[[], Sequence[FileEntry]] | None = None,
        stalled_seconds: float | None = None,
        idle_seconds: float = 0.0,
    ) -> None:
        """Start committing a draft, once every rank has closed its files. `poll` or `wait` reports the outcome.

        Args:
            draft: The result of `create_draft`.
            step: The number of completed steps.
            source: A file or directory that the script has just written. Its files are added to the draft.
            is_finished: Whether this is the result of the call. It never shares files with `source`, which the next
                call may overwrite.
            written: Returns the results of `write_files` on all ranks. Any other files are read and hashed.
            stalled_seconds: How long training has waited for this save, if that is less than the age of the draft.
            idle_seconds: How long the complete files have waited for a sync point, which does not count as saving.
        """
        fence = self._store.fence
        assert fence is not None, "only rank zero commits, after `restore` or `resume`"
        try:
            script = ScriptCheckpoint(source, draft, link=not is_finished) if source is not None else None
        except OSError as error:
            self.abandon(draft, step, error)
            return
        self._steps.drafts[draft] += idle_seconds
        seconds = time.monotonic() - self._steps.drafts[draft] if stalled_seconds is None else stalled_seconds
        if source is None:  # The script would have waited for its own save anyway.
            self._store.save_seconds = seconds
            self.stalled_seconds += seconds
        manifest = Manifest(
            job=self._call.config.identity.job,
            job_uid=fence.holder.job_uid,
            incarnation=fence.holder.incarnation,
            step=step,
            world_size=self._call.config.rank_info.world_size,
            epoch=0,
            position=0,
            sampling=NO_SAMPLING,
            fingerprint=NO_FINGERPRINT,
            files=(),
        )
        describe = self._call.describe_checkpoint(manifest, is_finished=is_finished)

        volume = self._call.open_call()

        def seal() -> Manifest:
            try:
                self.sweep(volume, fence)
                known = written() if written else ()
                sealed = replace(describe(draft), files=seal_draft(draft, script, known))
                may_be_partial = self._store.has_directory_per_pod
                if may_be_partial and not all((draft / entry.name).exists() for entry in sealed.files):
                    (draft / PARTIAL_MARKER).touch()
                return sealed
            finally:
                if script is not None:
                    script.close()

        if not is_finished and self._store.tuner.update(self._clock(), seconds):
            self._writer.executor.submit(self._store.tuner.write)  # A volume that hangs must not block training.
        self.pending.append(self._writer.executor.submit(self._commit, volume, fence, draft, step, seal, is_finished))

    def abandon(self, draft: Path, step: int, error: BaseException | str, stalled_seconds: float = 0.0) -> None:
        """Delete a draft that could not be written, and report why. Training continues."""
        problem = self._describe_problem(step, error)
        if (history := self._store.tuner.history) is not None and stalled_seconds > history.save_seconds:
            self._store.tuner.update(
                self._clock(), stalled_seconds
            )  # Slow saves that always fail must not come every minute.
        self.discard(draft)
        self._report(problem)

    def discard(self, draft: Path) -> None:
        """Delete a draft without reporting a problem."""
        self._steps.drafts.pop(draft, None)
        self._call.open_call().try_discard(draft)

    def poll(self) -> None:
        """Report the commits and uploads that have ended. Raises FencedError."""
        while self.pending and self.pending[0].done():
            self._report(self.pending.popleft().result())
        if self._steps.has_new_spike and self.committed_step is not None:  # The record must outlive this pod.
            self._steps.has_new_spike = False
            self._store.upload(self.committed_step, self._call.open_call().call, is_new=True)
        self._store.remote.poll_uploads()
        if self._steps.drafts and (waited := self._clock() - self._writer.progressed_at) > self._slow_seconds:
            if self._writer.poll_progress():
                return
            self._slow_seconds = math.inf
            message = f"the save has made no progress for {waited:.0f} s: the volume hangs"
            self._report(CheckpointProblem(step=self._steps.last_draft_step, reason="IOError", message=message))

    def wait(self) -> bool:
        """Wait for all commits, and return whether the last save succeeded. Raises FencedError."""
        self._wait_for_commits(0)
        return not self._has_failed

    def wait_unless_hanging(self) -> None:
        """Wait for all commits, or until the volume hangs. Raises FencedError."""
        while self.pending and not is_volume_hanging():
            self.wait_briefly(1.0)

    def wait_briefly(self, seconds: float) -> None:
        """Wait for all commits, but for no longer than `seconds`, and report the commits that have ended."""
        self._is_waiting = True
        futures.wait(self.pending, seconds)
        self._is_waiting = False
        self.poll()

    def _wait_for_commits(self, remaining: int) -> None:
        self._is_waiting = len(self.pending) > remaining
        try:
            while len(self.pending) > remaining:
                self._report(self.pending.popleft().result())
        finally:
            self._is_waiting = False

    def _commit(
        self, volume: Volume, fence: Fence, draft: Path, step: int, seal: Callable[[], Manifest], is_finished: bool
    ) -> Checkpoint | CheckpointProblem | None:
        """Commit a draft and apply retention. Runs in the background thread."""
        try:
            committed = commit_draft(volume, fence, draft, seal())
            began = self._steps.drafts.get(draft, time.monotonic())
            event = make_checkpoint_event(committed, fence.holder.incarnation, began)
            self._steps.rejected.discard(step)
            keep = self._call.config.run.checkpoint.keep
            apply_retention(
                volume, fence, step, self._steps.rejected, keep, self._store.best_steps or (), self.verifier
            )
            stored_snapshots.delete_replaced(volume, fence, step)
            self._steps.latest[volume.call] = step
            if self._steps.known is not None:
                self._steps.known.add(step)
            self._call.record_commit(volume, fence, step, is_finished=is_finished)
            self._steps.make_room(committed.bytes)
            return replace(event, stalled_seconds=round(self.stalled_seconds, 3))
        except (OSError, RejectedError, CheckpointOverwrittenError) as error:
            return self._describe_problem(step, error)
        finally:
            volume.try_discard(draft)
            self._steps.drafts.pop(draft, None)

    def sweep(self, volume: Volume, fence: Fence) -> None:
        """Delete the drafts of failed groups, under the fence so that a newer incarnation's draft is never deleted."""
        with fence.locked(write_claim=False):
            volume.sweep(keep=self._steps.drafts)

    def _report(self, event: Checkpoint | CheckpointProblem | None) -> None:
        if event is None:
            return
        self._store.report_save(event, self._call.volume.call if self._call.volume is not None else "")
        self._has_failed = isinstance(event, CheckpointProblem)
        if isinstance(event, CheckpointProblem) and event.reason == "DiskFull":
            self._writer.make_room_after_commits()
        if isinstance(event, Checkpoint):
            self.committed_step, self._result_deadline = event.step, None
            self._commit_seconds = event.seconds
            self._slow_seconds = max(SLOW_SAVE_SECONDS, 3 * event.seconds)

    def _describe_problem(self, step: int, error: BaseException | str) -> CheckpointProblem | None:
        assert self._call.config.job_dir is not None
        if isinstance(error, OSError) and error.errno == errno.ECANCELED:  # A stop has a newer state.
            return None
        self._is_volume_error = isinstance(error, OSError | RejectedError)
        if isinstance(error, OSError):
            message = describe_os_error(error, Volume(self._call.config.job_dir))
            return CheckpointProblem(step=step, reason=classify_os_error(error), message=message)
        if isinstance(error, RejectedError):
            error = RejectedError(
                f"the checkpoint read back differently than it was written ({error}), so the previous one is kept: "
                f"check {name_storage()}"
            )
        reason = "NotVerified" if isinstance(error, RejectedError | CheckpointOverwrittenError) else "IOError"
        return CheckpointProblem(step=step, reason=reason, message=str(error))
