"""`FrameworkCheckpoints`, through which an integration restores, schedules and commits a framework's checkpoints.

The framework writes its files into a draft, on as many ranks as it likes. After a barrier, rank zero commits the draft:
a background thread hashes and fsyncs the files, adds the manifest and renames the draft under the fence. Nothing here
is collective. The integration broadcasts what rank zero returns.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.env import DEFAULT_KEEP, JOB_DIR, ResumePolicy
from disttrain_contract.messages import Checkpoint, CheckpointProblem, Restore
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.framework.calls import (
    CALL_RECORD,
    CallIdentity,
    CallRecord,
    choose_directories,
    describe_other_call,
    encode_call,
    find_used_directories,
    hash_description,
    hash_without_times,
    list_changed_settings,
    rate_match,
)
from disttrain_runtime.checkpoint.framework.files import (
    CheckpointOverwrittenError,
    ScriptCheckpoint,
    parse_call_record,
    read_call_records,
    seal_draft,
    verify_checkpoint,
)
from disttrain_runtime.checkpoint.interval import choose_interval, read_history, write_history
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, Fingerprint, Manifest, RejectedError, Sampling
from disttrain_runtime.checkpoint.memory_file import delete_stored_copies, take_stored_copy
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier
from disttrain_runtime.checkpoint.restore import VerifiedCheckpoint
from disttrain_runtime.checkpoint.search import truncate_reasons
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.volume import REMOVING, WRITING, Volume
from disttrain_runtime.checkpoint.writer import (
    apply_retention,
    classify_os_error,
    commit_draft,
    convert_os_errors,
    describe_os_error,
    make_checkpoint_event,
)
from disttrain_runtime.checkpoint.writer_main import NICENESS
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.durable import replace_file, sync_directory, write_file
from disttrain_runtime.system.schedule import StepTime

logger = logging.getLogger(__name__)

MAX_PENDING_COMMITS = 2
"""A script that saves faster than the volume can make its files durable waits, so that drafts do not pile up."""
_NO_SAMPLING = Sampling(seed=0, randomness="", samples=0, batch_size=0)
"""The framework keeps the data position in its own files."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartingPoint:
    """Where a call starts.

    Attributes:
        path: The directory of a verified checkpoint, or the checkpoint that the script named, or None.
        step: The number of completed steps.
        is_verified: Whether `path` is a verified checkpoint of this call.
        world_size: The size of the group that wrote a verified checkpoint.
        is_finished: Whether the checkpoint is the result of the call, so that nothing is left to train.
        digest: The digest of a verified checkpoint's manifest.
        stored_copy: A file with the state of `step` that an agent has stored. It takes the place of `path`.
        changed_settings: The names of the settings that differ from those of the checkpoint, for a message.
        is_plain: Whether `path` is the directory of a verified checkpoint that only the framework may load.
    """

    path: Path | None = None
    step: int = 0
    is_verified: bool = False
    world_size: int | None = None
    is_finished: bool = False
    digest: str = ""
    stored_copy: str = ""
    changed_settings: str = ""
    is_plain: bool = False


class FrameworkCheckpoints:
    """The checkpoints of one process, across its training calls. Without a volume it saves nothing.

    Use it from the main thread. For each call: `begin_call`, `join` and, on rank zero,
    `restore` or `resume`. Rank zero saves with `create_draft` and `commit`, and ends the call with `finish`.
    """

    def __init__(
        self,
        config: WorkerConfig,
        reporter: Reporter,
        clock: Callable[[], float] = time.monotonic,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._config = config
        self._reporter = reporter
        self._clock = clock
        self._store = CheckpointStore(config, reporter, is_cancelled)
        self._executor = ThreadPoolExecutor(1, "disttrain-checkpoint", _lower_thread_priority)
        self._verifier = ReadBackVerifier(is_urgent=lambda: self._is_waiting)
        self._is_waiting = False
        self._is_alone = False
        self._pending: deque[Future[Checkpoint | CheckpointProblem | None]] = deque()
        self._drafts: dict[Path, float] = {}
        """When each draft of this process was created. Any other draft is a leftover."""
        self._calls: list[CallRecord] = []
        self._used: frozenset[str] | None = None
        """The directories of earlier programs of the command, once they have been looked up."""
        self._num_results = 0
        self._latest: dict[str, int] = {}
        """The step that this process has last committed or restored, by the directory of its call."""
        self._script_limit: int | None = None
        self._adapts_interval = False
        self._history_at = 0.0
        self._logged_interval = 0.0
        self._stalled_seconds = 0.0
        self._reset_call()

    def _reset_call(self) -> None:
        self._volume: Volume | None = None
        self._rejected: set[int] = set()
        self._store.last_save = StepTime(0, self._clock())
        self._store.history = None
        self._has_failed = False
        self.call_name = ""
        """The directory that rank zero has chosen for the call, which depends on what the volume held then."""
        self.committed_step: int | None = None
        """The latest step of the current call that this rank has committed or restored."""

    @property
    def is_enabled(self) -> bool:
        """Whether the job has a volume."""
        return self._config.job_dir is not None

    @property
    def is_writing(self) -> bool:
        """Whether a commit or an upload may be outstanding. Any thread may read this."""
        pending = self._pending.copy()
        if pending and self._config.run.checkpoint.remote:  # An upload starts only when `poll` collects the commit.
            return True
        return not all(commit.done() for commit in pending) or self._store.is_uploading

    def begin_call(
        self, identity: CallIdentity, script_limit: int | None = None, adapts_interval: bool = False
    ) -> None:
        """Start a call of `train()` or `fit()`. Every rank must do so for every call, in the script's order.

        Args:
            identity: What the call trains.
            script_limit: How many checkpoints the script keeps, if it has a limit.
            adapts_interval: Whether to choose the interval of checkpoints, unless the job has one.
        """
        self._script_limit = script_limit
        self._adapts_interval = adapts_interval
        self.wait()
        self._store.stop_uploads()
        self._store.protect_script_saves(self._make_room_after_commits)
        arguments = sys.argv
        if self._store.is_remote_only:  # In a local run, each pod has another path.
            arguments = [word.replace(os.environ[JOB_DIR], JOB_DIR) for word in arguments]
        self._calls.append(
            CallRecord(
                identity=identity,
                position=len(self._calls) + 1,
                program=hash_description(arguments),
                program_without_times=hash_without_times(arguments),
                job_uid=self._store.holder.job_uid,
            )
        )
        self._reset_call()

    def join(self, config: WorkerConfig) -> None:
        """Attach to a new process group. Drafts that were not committed are given up."""
        self._config = config
        self._stalled_seconds = 0.0
        self._calls[-1] = replace(self._calls[-1], incarnation=config.identity.incarnation)
        if not self._pending:
            self._drafts.clear()
        self._store.join(config.identity, is_rank_zero=config.rank_info.rank == 0)

    def restore(
        self,
        named: Path | None = None,
        read_step: Callable[[Path], int] = lambda _: 0,
        *,
        own_step: int = 0,
        has_later_call: bool = False,
        loads_copies: bool = False,
    ) -> StartingPoint:
        """Claim the volume, apply the resume policy, and choose and report where the call starts. Rank zero only.

        The newest verified checkpoint of this call wins. Without one, the call starts where it first started.

        Args:
            named: The checkpoint from which the script asks to resume.
            read_step: Returns the step of a checkpoint that the script names, for the report.
            own_step: The step whose state the script has already loaded. It wins if it is the newer one.
            has_later_call: Whether the state of another call is in memory, so that a finished one is only passed.
            loads_copies: Whether the ranks can load the state that an agent has stored from its memory.

        Raises:
            RunChangedError: The checkpoints are from a different run.
            EntrypointError: The checkpoint from which the call first started is needed and is gone.
            InexactRecoveryError: This job has failed to restore each of the checkpoints.
            StorageError: The volume or remote storage cannot be used.
            FencedError: A newer incarnation has claimed the volume.
        """
        self.wait()
        if self.is_enabled:
            with convert_os_errors(self._store.volume):
                start, message = self._find_starting_point(self._store.claim(), named)
        else:
            start = StartingPoint(path=named)
            message = Restore(step=0, source="none")
        if not start.is_verified and start.path is not None:
            start = replace(start, step=read_step(start.path))
            message = replace(message, step=start.step, source="script" if start.step else "none")
        self.committed_step = start.step if start.is_verified else None
        self._store.last_save = StepTime(start.step, self._clock())
        can_load = loads_copies and not (start.is_finished or self._config.identity.rejects_survivors_since)
        world_size = self._config.rank_info.world_size
        if can_load and self._volume and (stored := take_stored_copy(self._volume, start.step, world_size)):
            start = StartingPoint(stored_copy=str(stored[0]), step=stored[1])
            message = replace(message, step=start.step, source="volume", digest="")
            self._store.last_save = StepTime(start.step - 1, -math.inf)
        if own_step > start.step:
            start = StartingPoint(step=own_step)
            message = replace(message, step=own_step, source="script", digest="")
            self._store.last_save = StepTime(own_step, self._clock())
        self._reporter.report_restore(replace(message, is_earlier_call=has_later_call and start.is_finished))
        return start

    def _find_starting_point(self, fence: Fence, named: Path | None) -> tuple[StartingPoint, Restore]:
        root = self._store.volume
        volume, recorded = self._locate_call()
        self._volume = volume
        volume.create()
        sync_directory(root.checkpoints)
        volume.recover_replaced()
        result, message = self._store.find(
            volume, self._expected, verify_checkpoint, partial(self._verify_download, [])
        )
        self._rejected = result.rejected
        self._latest.pop(volume.call, None)
        skipped = [*_describe_torn_drafts(volume, message.step), *result.skipped]
        first = _choose_first_start(recorded, named, fence.holder.job_uid, allow_changes=self._allows_changes)
        if result.verified is not None:
            start = self._make_starting_point(volume, result.verified)
            self._latest[volume.call] = start.step
        elif named is None and first is not None and not first.exists():
            raise EntrypointError(
                f"this training call first started from {first}, which no longer exists, and it has no verified "
                "checkpoint yet. Keep such checkpoints in $DISTTRAIN_JOB_DIR. Restore that one, or set "
                "spec.checkpoint.resume to Never to run the script from the beginning"
            )
        else:
            start = StartingPoint(path=first)
            skipped += self._describe_other_calls()
            if named is not None and first != named.absolute():
                skipped.append(f"{named}: this call wrote it, but it was never verified")
        self._calls[-1] = replace(self._calls[-1], start=str(first.absolute()) if first is not None else None)
        with fence.locked():
            record = replace(self._calls[-1], is_finished=start.is_finished)
            replace_file(volume.checkpoints / CALL_RECORD, encode_call(record))
            volume.sweep()
        return start, replace(message, skipped=truncate_reasons(skipped), call=paths.parse_call_number(volume.call))

    def reject(self, start: StartingPoint, reason: str) -> None:
        """Make this job skip the checkpoint of `start`, if it has one. See `CheckpointStore.reject`. Any rank."""
        if start.path is not None:
            self._store.reject(start.digest, reason)

    def resume(self, step: int, source: str = "survivor", schedule: tuple[int, float] | None = None) -> None:
        """Continue with state from memory, and fence older incarnations. Rank zero only.

        This does not wait for the volume, because a full or hanging disk is no reason to lose that state.

        Args:
            step: The number of completed steps.
            source: The value for `Restore.source`.
            schedule: The `export_schedule` of an earlier process. Without it, a save is due at once.
        """
        if self._config.job_dir is not None:
            self._pending.append(self._executor.submit(_claim, self._store.inherit(step)))
        self._store.last_save = StepTime(max(step - 1, 0), -math.inf)
        if schedule is not None:
            self._store.last_save = StepTime(schedule[0], self._clock() - schedule[1])
        call = paths.parse_call_number(self.call_name)
        self._reporter.report_restore(Restore(step=step, source=source, call=call, is_restarted=True))

    def export_schedule(self) -> tuple[int, float] | None:
        """Return the step and the age in seconds of the last save, or None unless this rank knows that it succeeded."""
        last = self._store.last_save
        if self._store.fence is None or self._drafts or self._pending or self._has_failed or math.isinf(last.at):
            return None
        return last.step, self._clock() - last.at

    def is_due(self, step: int) -> bool:
        """Report finished saves, and return whether `spec.checkpoint` asks for one after `step`. Rank zero only.

        Raises:
            FencedError: A newer incarnation has claimed the volume.
        """
        if not self.is_enabled:
            return False
        self.poll()
        if self._store.history is None and self._adapts_interval and self._config.run.checkpoint.has_default_interval:
            self._store.history = read_history(self._store.volume.job_dir, self._store.holder.job_uid)
            self._history_at = self._clock()
            self._update_history()
        if self._pending and self._config.run.checkpoint.every_steps is None:
            return False
        return self._store.is_due(step, self._clock())

    def _update_history(self, save_seconds: float = 0.0, *, is_training: bool = True) -> None:
        """Store the time trained and the duration of a new save, and log the interval if it has changed much."""
        if (history := self._store.history) is None:
            return
        now = self._clock()
        history = replace(
            history,
            trained_seconds=history.trained_seconds + now - self._history_at,
            save_seconds=save_seconds or history.save_seconds,
            is_training=is_training,
        )
        self._store.history = history
        self._history_at = now
        write_history(self._store.volume.job_dir, history)
        interval = choose_interval(history)
        if history.save_seconds and not math.isclose(interval, self._logged_interval, rel_tol=0.25):
            self._logged_interval = interval
            logger.info(
                "saving every %.0f s, because a save takes %.2f s and a failure is expected every %.0f min (%d so far)",
                interval,
                history.save_seconds,
                history.seconds_between_failures / 60,
                history.failures,
            )

    def steps_until_due(self, step: int) -> int | None:
        """Return the number of steps to the next step-based save, or None if there is none."""
        return self._store.steps_until_due(step) if self.is_enabled else None

    def create_draft(self, step: int) -> Path | None:
        """Return an empty directory on the volume for the checkpoint of `step`, into which any rank may write.

        For a checkpoint that the script writes elsewhere, call this before the script's save. If that is interrupted,
        the draft shows it. A rank other than zero may save only when it must stop while there is no process group.

        Returns:
            None if there is no volume, or if it has failed, which is then reported.
        """
        if not self.is_enabled:
            return None
        began = time.monotonic()
        self._wait_for_commits(MAX_PENDING_COMMITS - 1)
        self._store.last_save = StepTime(step, self._clock())
        try:
            volume = self.open_call()
            name = f"{step:08d}-{uuid.uuid4().hex[:8]}"
            self._drafts[volume.draft_path(name)] = began
            return volume.open_sharded_draft(name)
        except OSError as error:
            self._report(self._describe_problem(step, error))
            return None

    def commit(self, draft: Path, step: int, *, source: Path | None = None, is_finished: bool = False) -> None:
        """Start committing a draft, once every rank has closed its files. `poll` or `wait` reports the outcome.

        Args:
            draft: What `create_draft` returned.
            step: The number of completed steps.
            source: A file or directory that the script has just written. Its files are added to those of the draft.
            is_finished: Whether this is the result of the call. It never shares files with `source`, which the next
                call may overwrite.
        """
        try:
            fence = self._store.fence or Fence(self.open_call().job_dir, self._store.holder).adopt_claim()
            script = ScriptCheckpoint(source, draft, link=not is_finished) if source is not None else None
        except OSError as error:
            self.abandon(draft, step, error)
            return
        record = replace(self._calls[-1], is_finished=is_finished)
        self._update_history(time.monotonic() - self._drafts[draft])
        if source is None:  # The script would have waited for its own save anyway.
            self._store.save_seconds = time.monotonic() - self._drafts[draft]
            self._stalled_seconds += self._store.save_seconds
        self._pending.append(self._executor.submit(self._commit, self.open_call(), fence, draft, step, record, script))

    def save_without_group(self, step: int, write: Callable[[Path], None]) -> None:
        """Save `step` on a rank that is about to exit, unless another rank has. No checkpoint is deleted.

        Args:
            step: The number of completed steps.
            write: Fills a draft, and passes it to `commit`, `abandon` or `discard`.
        """

        def save() -> None:
            if (draft := self.create_draft(step)) is not None:
                write(draft)
                self.wait()

        self.wait()
        self._is_alone = True
        if self.is_enabled:
            self._store.save_without_group(self.open_call(), step, save)

    def abandon(self, draft: Path, step: int, error: BaseException | str) -> None:
        """Delete a draft that could not be written, and report why. Training continues."""
        problem = self._describe_problem(step, error)
        self.discard(draft)
        self._report(problem)

    def discard(self, draft: Path) -> None:
        """Delete a draft without reporting a problem."""
        self._drafts.pop(draft, None)
        self.open_call().try_discard(draft)

    def poll(self) -> None:
        """Report the commits and uploads that have ended. Raises FencedError."""
        while self._pending and self._pending[0].done():
            self._report(self._pending.popleft().result())
        self._store.poll_uploads()

    def wait(self) -> bool:
        """Wait for all commits, and return whether the last save succeeded. Raises FencedError."""
        self._wait_for_commits(0)
        return not self._has_failed

    def wait_briefly(self, seconds: float) -> None:
        """Wait for all commits, but for no longer than `seconds`, and report those that have ended."""
        self._is_waiting = True
        futures.wait(self._pending, seconds)
        self.poll()

    def finish(self, *, is_result: bool = True) -> bool:
        """Wait as `wait` does, and also for the copy to remote storage. See `CheckpointStore.wait_for_uploads`."""
        is_saved = self.wait()
        self._num_results += is_result and is_saved
        self._update_history(is_training=False)
        # After a failed save the result is only in memory, and an error would keep the script from saving it.
        self._store.wait_for_uploads(is_result=is_result and is_saved)
        return is_saved

    def _wait_for_commits(self, remaining: int) -> None:
        self._is_waiting = len(self._pending) > remaining
        try:
            while len(self._pending) > remaining:
                self._report(self._pending.popleft().result())
        finally:
            self._is_waiting = False

    def _commit(
        self, volume: Volume, fence: Fence, draft: Path, step: int, record: CallRecord, script: ScriptCheckpoint | None
    ) -> Checkpoint | CheckpointProblem:
        """Commit a draft and apply retention. Runs in the background thread."""
        is_owner = self._config.rank_info.rank == 0 and not self._is_alone
        try:
            if is_owner:
                self._sweep(volume, fence)
            write_file(draft / CALL_RECORD, [encode_call(record)])
            manifest = Manifest(
                job=self._expected.job,
                job_uid=fence.holder.job_uid,
                incarnation=fence.holder.incarnation,
                step=step,
                world_size=self._config.rank_info.world_size,
                epoch=0,
                position=0,
                sampling=_NO_SAMPLING,
                fingerprint=self._expected.fingerprint,
                files=seal_draft(draft, script),
                framework=record.identity.framework,
                is_from_survivor=self._is_alone,
            )
            committed = commit_draft(volume, fence, draft, manifest)
            event = make_checkpoint_event(
                committed, fence.holder.incarnation, self._drafts.get(draft, time.monotonic())
            )
            self._rejected.discard(step)
            if record.is_finished:
                with fence.locked():
                    replace_file(volume.checkpoints / CALL_RECORD, encode_call(record))
            if is_owner:
                keep = self._config.run.checkpoint.keep
                apply_retention(volume, fence, step, self._rejected, keep, verifier=self._verifier)
                delete_stored_copies(volume)
                self._latest[volume.call] = step
                if self._script_limit and keep == DEFAULT_KEEP:
                    list(space.delete_older(volume, fence, step, self._verifier, keep=self._script_limit))
                self._make_room(committed.bytes)
            return replace(event, stalled_seconds=round(self._stalled_seconds, 3))
        except (OSError, RejectedError, CheckpointOverwrittenError) as error:
            return self._describe_problem(step, error)
        finally:
            if script is not None:
                script.close()
            volume.try_discard(draft)
            self._drafts.pop(draft, None)

    def _make_room(self, size: int | None = None) -> None:
        """Delete older checkpoints of all calls. See `space.make_room`. Runs in the background thread."""
        if (fence := self._store.fence) is not None and not self._is_alone:
            for call, step in list(self._latest.items()):
                space.make_room(Volume(self._store.volume.job_dir, call), fence, step, size=size)

    def _make_room_after_commits(self) -> None:
        with suppress(RuntimeError):  # The thread has ended if the script saves at exit.
            self._executor.submit(self._make_room).result()

    def _sweep(self, volume: Volume, fence: Fence) -> None:
        """Delete the drafts of failed groups, under the fence so that a newer holder's draft is never deleted."""
        with fence.locked(write_claim=False):
            for path in (*volume.list_drafts(), *volume.checkpoints.glob(f"{REMOVING}*")):
                if path not in self._drafts:
                    volume.try_discard(path)

    def _report(self, event: Checkpoint | CheckpointProblem | None) -> None:
        if event is None:
            return
        self._store.report_save(event, self._volume.call if self._volume is not None else "")
        self._has_failed = isinstance(event, CheckpointProblem)
        if isinstance(event, CheckpointProblem) and event.reason == "DiskFull":
            self._make_room_after_commits()
        if isinstance(event, Checkpoint):
            self.committed_step = event.step

    def _describe_problem(self, step: int, error: BaseException | str) -> CheckpointProblem:
        assert self._config.job_dir is not None
        if isinstance(error, OSError):
            message = describe_os_error(error, Volume(self._config.job_dir))
            return CheckpointProblem(step=step, reason=classify_os_error(error), message=message)
        reason = "NotVerified" if isinstance(error, RejectedError | CheckpointOverwrittenError) else "IOError"
        return CheckpointProblem(step=step, reason=reason, message=str(error))

    def find_call_name(self) -> str:
        """Return the name of the current call's directory, or an empty string if there is no usable volume."""
        with suppress(OSError):
            return self.open_call().checkpoints.name if self.is_enabled else ""
        return ""

    def identify_call(self, *, by_position: bool = False) -> str:
        """Return a text that is the same for the current call in each start of a script that repeats itself.

        Args:
            by_position: Whether to leave out the settings, the data and the directory, which a script may generate.
        """
        call = self._calls[-1]
        identity = replace(call.identity, output_dir=hash_without_times([call.identity.output_dir]))
        if by_position:
            identity = replace(identity, settings={}, output_dir="", data=0)
        return f"{self._config.run.stage} {call.position} {identity} {call.program_without_times}"

    def find_recorded_call(self) -> int:
        """Return the number of the directory that the current call continues, or 0 if the volume has none."""
        with suppress(OSError):
            if self.is_enabled and (located := self._locate_call())[1] is not None:
                return paths.parse_call_number(located[0].call)
        return 0

    @property
    def settings(self) -> dict[str, str]:
        """The settings of the current call."""
        return dict(self._calls[-1].identity.settings)

    def describe_changed_settings(self, earlier: dict[str, str]) -> str:
        """Return the names of the settings that differ from the `settings` of an earlier process."""
        identity = self._calls[-1].identity
        return summarize_names(list_changed_settings(replace(identity, settings=earlier), identity))

    @property
    def has_unsaved_call(self) -> bool:
        """Whether an earlier call has no result on the volume, so that a restart would train it again."""
        return self._num_results < len(self._calls) - 1

    def open_call(self) -> Volume:
        """Return the directory of the current call. A rank that has not restored looks it up on its first save."""
        if self._volume is None:
            volume, recorded = self._locate_call()
            volume.create()
            if recorded is not None:
                self._calls[-1] = replace(self._calls[-1], start=recorded.start)
            self._volume = volume
        return self._volume

    def _locate_call(self) -> tuple[Volume, CallRecord | None]:
        assert self._config.job_dir is not None
        records = read_call_records(self._config.job_dir)
        if self._used is None:
            self._used = find_used_directories(self._calls[0], records)
        name = choose_directories(self._calls, records, allow_changes=self._allows_changes, used=self._used)[-1]
        name = self.call_name or name
        return Volume(self._config.job_dir, name), records.get(name)

    def _describe_other_calls(self) -> list[str]:
        """Say why the current call does not continue the checkpoints that could be taken for its own."""
        job_dir = self._store.volume.job_dir
        call = self._calls[-1]
        records = read_call_records(job_dir)
        used = self._used or frozenset()
        own = choose_directories(self._calls, records, allow_changes=self._allows_changes, used=used)
        return [
            f"step {step} of {name}: {describe_other_call(record, call)}"
            for name, record in sorted(records.items())
            if name not in (*own, *used) and (record.position == call.position or not record.is_finished)
            for step in Volume(job_dir, name).steps()[:1]
        ]

    def _verify_download(
        self, finished_calls: list[CallIdentity], path: Path, step: int, expected: ExpectedCheckpoint
    ) -> VerifiedCheckpoint:
        """Verify a remote checkpoint, whose directory may have been that of another call on an earlier volume.

        `finished_calls` collects the other calls that have finished, because their earlier checkpoints look unfinished.
        """
        try:
            verified = verify_checkpoint(path, step, expected)
        except RejectedError:
            self._store.volume.discard(path)  # The next search would take it for a checkpoint of this call.
            raise
        record = parse_call_record(verified)
        call = self._calls[-1]
        if record.identity not in finished_calls and rate_match(record, call, allow_changes=self._allows_changes):
            return verified
        if record.is_finished:
            finished_calls.append(record.identity)
        self._store.volume.discard(path)
        raise RejectedError(describe_other_call(record, call))

    def _make_starting_point(self, volume: Volume, found: VerifiedCheckpoint) -> StartingPoint:
        record = parse_call_record(found)
        changed = list_changed_settings(record.identity, self._calls[-1].identity)
        return StartingPoint(
            path=volume.path(found.manifest.step),
            step=found.manifest.step,
            is_verified=True,
            world_size=found.manifest.world_size,
            # With `resume: Always`, a finished call continues if its settings have changed, as for more epochs.
            is_finished=record.is_finished and not changed,
            digest=found.digest,
            changed_settings=summarize_names(changed),
        )

    @property
    def _allows_changes(self) -> bool:
        return self._config.run.checkpoint.resume == ResumePolicy.ALWAYS

    @property
    def _expected(self) -> ExpectedCheckpoint:
        fingerprint = Fingerprint(parameters=(), optimizer="")  # The record of the call identifies the model.
        return ExpectedCheckpoint(job=self._config.identity.job, sampling=_NO_SAMPLING, fingerprint=fingerprint)


def _describe_torn_drafts(volume: Volume, restored_step: int) -> list[str]:
    steps = {int(path.name.removeprefix(WRITING).partition("-")[0]) for path in volume.list_drafts()}
    newer = sorted((step for step in steps if step > restored_step), reverse=True)
    return [f"step {step}: it is incomplete, because its save was interrupted" for step in newer]


def _choose_first_start(
    recorded: CallRecord | None, named: Path | None, job_uid: str, *, allow_changes: bool
) -> Path | None:
    """Return what the script named when the call first began. What it names after a restart may be torn.

    If that is gone, return what the script names now, or else the missing path, because step 0 is no substitute.
    """
    named = named.absolute() if named is not None else None
    if recorded is None:
        return named
    first = Path(recorded.start) if recorded.start is not None else None
    is_same_job = recorded.job_uid == job_uid
    if first is None or first.exists():
        return first if is_same_job else named
    return first if named is None and (is_same_job or not allow_changes) else named


def _claim(fence: Fence) -> None:
    """Fence older incarnations. If the volume fails, the next save reports that."""
    with suppress(OSError):
        fence.claim(allow_takeover=False)


def _lower_thread_priority() -> None:
    """Let training take priority when cores are scarce. On Linux, each thread has its own priority."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
