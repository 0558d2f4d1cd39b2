"""`CheckpointManager`: restores, schedules and commits the checkpoints of a training call, in any format.

The ranks write their files into a draft. Rank zero then commits it: a background thread makes the files durable, adds
the manifest and renames the draft under the fence. Nothing here is collective. `recovery.saving.save` and
`recovery.restore.find` broadcast the results of rank zero.
"""

from __future__ import annotations

import errno
import logging
import math
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.messages import Checkpoint, CheckpointProblem, LossSpike, Restore
from disttrain_contract.rollback import Rollback
from disttrain_runtime.checkpoint import space, stored_snapshots
from disttrain_runtime.checkpoint.commit import (
    apply_retention,
    classify_os_error,
    commit_draft,
    convert_os_errors,
    describe_os_error,
    make_checkpoint_event,
)
from disttrain_runtime.checkpoint.drafts import CheckpointOverwrittenError, ScriptCheckpoint, seal_draft
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.interval import MIN_SECONDS, choose_interval, read_history, write_history
from disttrain_runtime.checkpoint.manifest import NO_FINGERPRINT, NO_SAMPLING, FileEntry, Manifest, RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier
from disttrain_runtime.checkpoint.remote.mirror import FileUpload
from disttrain_runtime.checkpoint.retention import find_step_before_spike
from disttrain_runtime.checkpoint.script_saves import retry_without_caches
from disttrain_runtime.checkpoint.sharing import CheckpointFile, FileWriter
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.volume import PARTIAL_MARKER, Volume
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.system import procfs
from disttrain_runtime.system.priority import lower_thread_priority
from disttrain_runtime.system.schedule import StepTime
from disttrain_runtime.system.volume_state import is_volume_hanging, run_or_defer
from disttrain_runtime.system.wording import name_storage

logger = logging.getLogger(__name__)

MAX_PENDING_COMMITS = 2
"""A script that saves faster than the volume can make its files durable waits, so that drafts do not pile up."""
SLOW_SAVE_SECONDS = 600.0
"""A save that makes no progress for this long, and for three times the duration of the last one, is reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartingPoint:
    """The result of the search on the volume. `recovery.restore.find` turns it into a `Start` for the clients.

    Attributes:
        path: The directory of a verified checkpoint, or the checkpoint that the script named, or None.
        step: The number of completed steps.
        is_verified: Whether `path` is a verified checkpoint of this call.
        world_size: The size of the group that wrote a verified checkpoint.
        is_finished: Whether the checkpoint is the result of the call, so that nothing is left to train.
        digest: The digest of a verified checkpoint's manifest.
        stored_snapshot: The directory of a snapshot that agents have stored. It takes the place of `path`.
        is_plain: Whether a checkpoint was given up for the state that the script has loaded itself.
        needs_repair: Whether the ranks must replace damaged files that they have too, and then search again.
        may_be_dry_run: Whether the start is reported only by `report_deferred_restore`. See `_may_be_dry_run`.
        refused: Set if the job must fail, because this rollback does not permit going back as far as `step`.
    """

    path: Path | None = None
    step: int = 0
    is_verified: bool = False
    world_size: int | None = None
    is_finished: bool = False
    digest: str = ""
    stored_snapshot: str = ""
    is_plain: bool = False
    needs_repair: bool = False
    may_be_dry_run: bool = False
    refused: Rollback | None = None


class CheckpointManager(ABC):
    """The checkpoints of one process. Without a volume it saves nothing. A subclass adds a format.

    Use it from the main thread. Call `join` and, on rank zero, `restore` or `resume`. Rank zero saves with
    `create_draft` and `commit`, and ends the call with `finish`.

    Attributes:
        call_name: The directory that rank zero has chosen for the call, which depends on the volume's contents at that
            time.
        committed_step: The latest step of the current call that this rank has committed or restored.
        loss_spike: The latest argument of `record_spike`, with the checkpoint that is kept for it.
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
        self._executor = ThreadPoolExecutor(1, "disttrain-checkpoint", self._start_thread)
        self._thread_id = self._io_bytes = 0
        self._progressed_at = 0.0
        self._write_progress: tuple[int, float] | None = None
        self._verifier = ReadBackVerifier(is_urgent=lambda: self._is_waiting)
        self._is_waiting = False
        self._pending: deque[Future[Checkpoint | CheckpointProblem | None]] = deque()
        self._drafts: dict[Path, float] = {}
        """When each draft of this process was created. Any other draft is a leftover."""
        self._writer = FileWriter()
        self._latest: dict[str, int] = {}
        """The step that this process has last committed or restored, by the directory of its call."""
        self._known_steps: set[int] | None = None
        """The steps that have been on the volume, or None if that is unknown. The best of them is still there."""
        self._last_draft = StepTime(0, 0.0)
        self._slow_seconds = SLOW_SAVE_SECONDS
        self._history_at = 0.0
        self._logged_interval = MIN_SECONDS
        self._stalled_seconds = 0.0
        self._result_deadline: float | None = None
        self.loss_spike: LossSpike | None = None
        self._reset_call()

    def _start_thread(self) -> None:
        self._thread_id = threading.get_native_id()
        lower_thread_priority()

    def _reset_call(self) -> None:
        self._volume: Volume | None = None
        self._rejected: set[int] = set()
        self._store.last_save = StepTime(0, self._clock())
        self._store.history = None
        self._has_failed = self._has_new_spike = self._is_volume_error = False
        self._deferred_restore: Restore | None = None
        self._deferred_claim: Callable[[], None] | None = None
        self._commit_seconds = 0.0
        self._rollback_step: int | None = None
        """The last step to keep once training has gone back from incomplete states."""
        self.call_name = ""
        self.committed_step: int | None = None

    @property
    def is_enabled(self) -> bool:
        """Whether the job has a volume."""
        return self._config.job_dir is not None

    @property
    def is_committing(self) -> bool:
        """Whether a draft is open or the background thread is at work."""
        return bool(self._drafts) or not all(commit.done() for commit in self._pending)

    @property
    def save_seconds(self) -> float:
        """The duration of the last save until its commit, or a lower bound, or 0. Only rank zero knows it."""
        history = self._store.history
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

    def join(self, config: WorkerConfig) -> None:
        """Prepare for a training call. Drafts that were not committed are given up."""
        self._config = config
        self._stalled_seconds = 0.0
        if not self._pending:
            self._drafts.clear()
        self._store.join(config.identity)

    def restore(
        self,
        named: Path | None = None,
        read_step: Callable[[Path], int] = lambda _: 0,
        *,
        own_step: int = 0,
        repeatable_steps: int = 0,
        prefers_own_step: Callable[[int | None], bool] = lambda _: False,
        has_later_call: bool = False,
        snapshot_owner: int = 0,
        num_shards: int = 1,
        rollback: Rollback | None = None,
        loaded_step: int = 0,
    ) -> StartingPoint:
        """Claim the volume, apply the resume policy, and choose and report where the call starts. Rank zero only.

        The newest verified checkpoint or stored snapshot of this call wins. Without one, the call starts where it
        first started.

        Args:
            named: The checkpoint from which the script asks to resume.
            read_step: Returns the step of a checkpoint that the script names, for the report.
            own_step: The step whose state the script has already loaded.
            repeatable_steps: `own_step` wins if it is newer by more than this. Repeating steps is exact, which the
                script's resume rarely is.
            prefers_own_step: Returns whether `own_step` also wins over unfinished state from this number of ranks.
            has_later_call: Whether the state of another call is in memory, so that a finished one is only passed.
            snapshot_owner: The call's `Label.owner` if the ranks can load a stored snapshot.
            num_shards: How many shards that must have if a group of another size has taken it.
            rollback: Set if it has made the ranks skip their snapshot in memory.
            loaded_step: The step of the script's own save that its set-up has read, if `own_step` does not show it.

        Raises:
            RunChangedError: The checkpoints are from a different run.
            EntrypointError: The checkpoint from which the call first started is needed and is gone, or
                `resumeFromStep` cannot be applied.
            InexactRecoveryError: This job has failed to restore each of the checkpoints.
            StorageError: The volume or remote storage cannot be used.
            FencedError: A newer incarnation has claimed the volume.
        """
        self.wait()
        self._store.rollback = rollback
        if self.is_enabled:
            with convert_os_errors(self._store.volume):
                fence = self._store.claim()
                self._store.check_chosen_step(own_step)
                start, message = self._find_starting_point(fence, named)
                if start.needs_repair:
                    return start
                self._store.abandon_later_steps(self.open_call())
        else:
            start = StartingPoint(path=named)
            message = Restore(step=0, source="none")
        if not start.is_verified and start.path is not None:
            start = replace(start, step=read_step(start.path))
            message = replace(message, step=start.step, source="script" if start.step else "none")
        self.committed_step = start.step if start.is_verified else None
        self._store.last_save = StepTime(start.step, self._clock())
        start, message = self._prefer_stored_snapshot(start, message, snapshot_owner, num_shards)
        if (rollback := self._store.rollback) is not None:
            own_step = max(own_step, loaded_step)
            start, message = self._apply_rollback(rollback, start, message, named, read_step, own_step)
            if start.refused is not None:
                return start
        is_resumable = start.step > 0 and not start.is_finished
        is_outdated = own_step > start.step + (repeatable_steps if is_resumable else 0)
        is_given_up = prefers_own_step(start.world_size) and is_resumable and not is_outdated
        if is_given_up:
            self.committed_step = None  # That step must be saved again when training reaches it.
            message = replace(message, skipped=(f"step {start.step}: the loop cannot return to it", *message.skipped))
        if is_outdated or is_given_up:
            start = StartingPoint(step=own_step, is_plain=is_given_up)
            message = replace(message, step=own_step, source="script", digest="")
            self._store.last_save = StepTime(own_step, self._clock())
        if not start.is_finished:
            self._start_history(has_lost_state=self._config.identity.incarnation > 1)
        if not (start.is_verified or start.stored_snapshot or start.is_plain) and self._may_be_dry_run(has_later_call):
            self._deferred_restore = message
            return replace(start, may_be_dry_run=True)
        self._report_restore(replace(message, is_earlier_call=has_later_call and start.is_finished))
        return start

    def _prefer_stored_snapshot(
        self, start: StartingPoint, message: Restore, owner: int, num_shards: int
    ) -> tuple[StartingPoint, Restore]:
        if not owner or not self.is_enabled or start.is_finished:
            return start, message
        with convert_os_errors(self._store.volume):
            found, message = self._store.find_snapshot(self.open_call(), message, owner, num_shards)
        if found is None:
            return start, message
        self._store.last_save = StepTime(start.step, -math.inf)
        path, version = found
        return StartingPoint(stored_snapshot=str(path), step=version.step, world_size=version.world_size), message

    def _apply_rollback(
        self,
        rollback: Rollback,
        start: StartingPoint,
        message: Restore,
        named: Path | None,
        read_step: Callable[[Path], int],
        own_step: int,
    ) -> tuple[StartingPoint, Restore]:
        """Return the start after incomplete states were skipped: a complete one, or else the script's own resume."""
        own = StartingPoint(step=own_step)
        if named is not None:
            own = StartingPoint(path=named, step=read_step(named))
        # A loop that has loaded a later save of its own has also set itself up for that step, as with a late hook.
        has_complete_state = (start.is_verified or bool(start.stored_snapshot)) and start.step >= own_step
        if has_complete_state and start.step >= rollback.earliest_step:
            self._rollback_step = start.step
            return start, message
        if own.step < rollback.earliest_step and self.is_enabled:  # Without storage, a stop would keep nothing.
            return StartingPoint(step=max(start.step, own.step), refused=rollback), message
        # The states of the runtime that precede the script's own save are complete, and may stay.
        self._rollback_step = min(own.step, rollback.first_step - 1)
        self.committed_step = None
        self._store.last_save = StepTime(own.step, self._clock())
        source = "script" if own.step else "none"
        return own, replace(message, step=own.step, source=source, digest="", inherited_path="", checkpoint=None)

    def _may_be_dry_run(self, has_later_call: bool) -> bool:
        """Return whether a call without state may end without a step, on the way to the call that was interrupted."""
        return False

    def report_deferred_restore(self) -> None:
        """Report the start of a call that has turned out to be no dry run. Rank zero only."""
        restore, self._deferred_restore = self._deferred_restore, None
        if restore is not None:
            self._report_restore(restore)

    @abstractmethod
    def _find_starting_point(self, fence: Fence, named: Path | None) -> tuple[StartingPoint, Restore]:
        """Return the newest usable checkpoint, and the report about it."""

    @abstractmethod
    def _describe_checkpoint(self, manifest: Manifest, *, is_finished: bool) -> Callable[[Path], Manifest]:
        """Return a function for the background thread that adds the format's own files and fields to a draft."""

    def _record_commit(self, volume: Volume, fence: Fence, step: int, *, is_finished: bool) -> None:  # noqa: B027
        """Act after a commit and its retention, in the background thread."""

    def reject(self, digest: str, reason: str) -> None:
        """Make this job skip the checkpoint with this digest. See `CheckpointStore.reject`. Any rank."""
        self._store.reject(digest, reason)

    def expect_bytes(self, size: int) -> None:
        """Set the estimated size of a checkpoint, for the advice about a volume that is too small for the first one."""
        self._store.expected_bytes = size

    def confirm_start(self) -> None:
        """Record that the restored state has led to a new step."""
        self._store.confirm_snapshot()

    def set_aside_skipped_steps(self) -> None:
        """Move the states that a rollback has skipped out of the way, once the state that it took has passed its tests.

        Raises:
            StorageError: The volume or remote storage cannot be used.
        """
        step, self._rollback_step = self._rollback_step, None
        if step is not None and self.is_enabled:  # A later job knows nothing of the rollback.
            with convert_os_errors(self._store.volume):
                self._store.set_aside_steps(self.open_call(), step)
            self._rejected = {each for each in self._rejected if each <= step}

    def resume(self, step: int, schedule: tuple[int, float] | None = None) -> None:
        """Continue with state from memory, and fence older incarnations. Rank zero only.

        This does not wait for the volume, because a full or hanging disk is no reason to lose that state.

        Args:
            step: The number of completed steps.
            schedule: The `export_schedule` of an earlier process. Without it, a save is due at once.
        """
        if self._config.job_dir is not None:
            self._deferred_claim = partial(self._claim, self._store.inherit(), step)
            if not is_volume_hanging():  # A blocked thread would keep this process from exiting in the next recovery.
                self._start_claim()
        self._store.last_save = StepTime(max(step - 1, 0), -math.inf)
        if schedule is not None:
            self._store.last_save = StepTime(schedule[0], self._clock() - schedule[1])
        call = paths.parse_call_number(self.call_name)
        self._report_restore(Restore(step=step, source="memory", call=call))

    def _report_restore(self, restore: Restore) -> None:
        self._reporter.report_restore(restore)

    def _start_claim(self) -> None:
        claim, self._deferred_claim = self._deferred_claim, None
        if claim is not None:
            self._pending.append(self._executor.submit(claim))

    def _claim(self, fence: Fence, step: int) -> None:
        """Fence older incarnations, in the background thread. If the volume fails, the next save reports that."""
        volume = self._store.volume
        with suppress(OSError):  # This comes first, because a full volume may refuse the claim.
            steps = volume.steps()
            self._known_steps = None if self._store.has_directory_per_pod else {*steps}
            if saved := [each for each in steps if each <= step]:
                self._latest[volume.call] = saved[0]
        with suppress(OSError):
            self._sweep(volume, fence)
            call = Volume(volume.job_dir, self.call_name)
            stored_snapshots.delete_incomplete(call, fence, self._config.rank_info.world_size)
            fence.claim(allow_takeover=False)
        self._start_history(has_lost_state=False)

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
        if self._deferred_claim is not None and not is_volume_hanging():
            self._start_claim()
        if (self._pending or self._drafts) and self._config.run.checkpoint.every_steps is None:
            return False
        return self._store.is_due(step, self._clock()) and not is_volume_hanging()

    def _start_history(self, *, has_lost_state: bool) -> None:
        if self.is_enabled and self._config.run.checkpoint.has_default_interval:
            store = self._store
            self._history_at = self._clock()
            store.history = read_history(store.volume.job_dir, store.holder.job_uid, has_lost_state=has_lost_state)
            self._update_history()
            self._write_history()

    def _write_history(self) -> None:
        if (history := self._store.history) is not None:
            write_history(self._store.volume.job_dir, history)

    def _update_history(self, save_seconds: float = 0.0, *, is_training: bool = True) -> bool:
        """Add the time trained and the duration of a new save, and return whether the job has a history."""
        if (history := self._store.history) is None:
            return False
        now = self._clock()
        history = replace(
            history,
            trained_seconds=history.trained_seconds + now - self._history_at,
            save_seconds=save_seconds or history.save_seconds,
            is_training=is_training,
        )
        self._store.history = history
        self._history_at = now
        interval = choose_interval(history)
        if history.save_seconds and not math.isclose(interval, self._logged_interval, rel_tol=0.25):
            self._logged_interval = interval
            logger.info(
                "saving every %.0f s, because a save takes %.2f s and a failure that needs a checkpoint is expected "
                "every %.1f hours (%d so far)",
                interval,
                history.save_seconds,
                history.seconds_between_failures / 3600,
                history.failures,
            )
        return True

    def is_saving(self, step: int) -> bool:
        """Return whether the save of `step` is in progress."""
        return bool(self._drafts) and step == self._last_draft.step

    @property
    def is_saving_best(self) -> bool:
        """Whether the step that `protect_best` has named first is being saved."""
        return any(map(self.is_saving, (self._store.best_steps or ())[:1]))

    def has_checkpoint(self, step: int) -> bool:
        """Return whether `step` is on the volume or being written. Without a volume, every step counts."""
        return self._known_steps is None or step in self._known_steps or self.is_saving(step)

    def protect_best(self, best: Sequence[int], step: int) -> None:
        """Keep retention from deleting the checkpoint with the best evaluation.

        Args:
            best: Steps from best to worst. The first one that is on the volume is kept.
            step: The current step, which may be about to be saved. If that fails, the next best stays.
        """
        self._store.best_steps = tuple(each for each in best if each == step or self.has_checkpoint(each))

    def record_spike(self, spike: LossSpike) -> None:
        """Keep retention from deleting the last checkpoint before a loss spike. Any thread of rank zero may do so."""
        self.loss_spike = spike
        if self._config.job_dir is None:
            return
        volume = self._volume or Volume(self._config.job_dir, self.call_name)

        def record() -> None:
            volume.create()
            volume.add_spike(spike.step)
            steps = {self._last_draft.step} if self._drafts else set()
            steps |= set(volume.steps()) - self._rejected
            self.loss_spike = replace(spike, checkpoint_step=find_step_before_spike(steps, spike.step))
            self._has_new_spike = True

        run_or_defer(record)

    def record_incomplete_step(self, step: int) -> None:
        """Keep retention from deleting the last checkpoint before a step whose state is incomplete. Rank zero only."""
        if self._config.job_dir is None:
            return
        volume = self._volume or Volume(self._config.job_dir, self.call_name)

        def record() -> None:
            volume.create()
            volume.add_incomplete_step(step)

        run_or_defer(record)

    def name_draft(self, step: int) -> str:
        """Begin the save of `step`, and return the name of its draft. This does not write to the volume."""
        self._store.last_save = self._last_draft = StepTime(step, self._clock())
        self._poll_progress()
        name = f"{step:08d}-{uuid.uuid4().hex[:8]}"
        self._drafts[self.open_call().draft_path(name)] = time.monotonic()
        return name

    def write_files(
        self, draft: Path, files: Mapping[str, CheckpointFile], replaced: Path | None = None
    ) -> Future[list[FileEntry]]:
        """Start writing this rank's files into a draft, in the background thread. The result raises OSError.

        For `replaced`, see `FileWriter.write`.
        """

        def write() -> list[FileEntry]:
            # A volume that was detached leaves an empty folder, which must not be taken for it.
            draft.mkdir(parents=self._store.has_directory_per_pod, exist_ok=True)
            return [self._writer.write(draft, name, file, replaced) for name, file in files.items()]

        def discard() -> None:
            for name in files:
                (draft / name).unlink(missing_ok=True)

        def write_or_make_room() -> list[FileEntry]:
            try:
                return retry_without_caches(draft, write, discard)
            except OSError as error:
                if error.errno not in space.FULL_ERRNOS or self._config.rank_info.rank != 0:
                    raise
            discard()
            self._make_room()
            return write()

        self._write_progress = None
        return self._executor.submit(write_or_make_room)

    def seal_files(
        self, draft: Path, source: Path | None, names: Collection[str] | None, *, is_finished: bool
    ) -> Future[list[FileEntry]]:
        """Start hashing this pod's draft, with the files `names` of `source`, or all. See `commit`. Raises OSError."""
        script = ScriptCheckpoint(source, draft, link=not is_finished, names=names) if source is not None else None
        sealed = self._executor.submit(lambda: list(seal_draft(draft, script)))
        if script is not None:
            sealed.add_done_callback(lambda _: script.close())
        return sealed

    def upload_files(self, draft: Path, step: int, files: Sequence[FileEntry]) -> FileUpload:
        """Return the upload of a rank's large files, in a job without a volume."""
        self._slow_seconds = math.inf  # The background thread is idle, and the upload has its own time limits.
        return self._store.upload_files(draft, step, files)

    def create_draft(self, step: int, *, is_lazy: bool = False) -> Path | None:
        """Return an empty directory on the volume for the checkpoint of `step`, into which any rank may write.

        For a checkpoint that the script writes elsewhere, call this before the script's save. If that is interrupted,
        the draft shows it. With `is_lazy`, the directory is left to `write_files`.

        Returns:
            None if there is no volume, or if it has failed, which is then reported.
        """
        if not self.is_enabled:
            return None
        self._start_claim()
        self._wait_for_commits(MAX_PENDING_COMMITS - 1)
        self._store.last_save = StepTime(step, self._clock())
        name = ""
        try:
            name = self.name_draft(step)
            return self.open_call().draft_path(name) if is_lazy else self.open_call().open_draft(name)
        except OSError as error:
            if name:  # No save is due while a draft is open.
                self.discard(self.open_call().draft_path(name))
            self._report(self._describe_problem(step, error))
            return None

    def backdate_draft(self, draft: Path, seconds: float) -> None:
        """Count a result of `create_draft` as `seconds` older."""
        self._drafts[draft] -= seconds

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
        self._drafts[draft] += idle_seconds
        seconds = time.monotonic() - self._drafts[draft] if stalled_seconds is None else stalled_seconds
        if source is None:  # The script would have waited for its own save anyway.
            self._store.save_seconds = seconds
            self._stalled_seconds += seconds
        manifest = Manifest(
            job=self._config.identity.job,
            job_uid=fence.holder.job_uid,
            incarnation=fence.holder.incarnation,
            step=step,
            world_size=self._config.rank_info.world_size,
            epoch=0,
            position=0,
            sampling=NO_SAMPLING,
            fingerprint=NO_FINGERPRINT,
            files=(),
        )
        describe = self._describe_checkpoint(manifest, is_finished=is_finished)

        volume = self.open_call()

        def seal() -> Manifest:
            try:
                self._sweep(volume, fence)
                known = written() if written else ()
                sealed = replace(describe(draft), files=seal_draft(draft, script, known))
                may_be_partial = self._store.has_directory_per_pod
                if may_be_partial and not all((draft / entry.name).exists() for entry in sealed.files):
                    (draft / PARTIAL_MARKER).touch()
                return sealed
            finally:
                if script is not None:
                    script.close()

        if not is_finished and self._update_history(seconds):
            self._executor.submit(self._write_history)  # A volume that hangs must not block training.
        self._pending.append(self._executor.submit(self._commit, volume, fence, draft, step, seal, is_finished))

    def abandon(self, draft: Path, step: int, error: BaseException | str, stalled_seconds: float = 0.0) -> None:
        """Delete a draft that could not be written, and report why. Training continues."""
        problem = self._describe_problem(step, error)
        if (history := self._store.history) is not None and stalled_seconds > history.save_seconds:
            self._update_history(stalled_seconds)  # Slow saves that always fail must not come every minute.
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
        if self._has_new_spike and self.committed_step is not None:  # The record must outlive this pod.
            self._has_new_spike = False
            self._store.upload(self.committed_step, self.open_call().call, is_new=True)
        self._store.poll_uploads()
        if self._drafts and (waited := self._clock() - self._progressed_at) > self._slow_seconds:
            if self._poll_progress():
                return
            self._slow_seconds = math.inf
            message = f"the save has made no progress for {waited:.0f} s: the volume hangs"
            self._report(CheckpointProblem(step=self._last_draft.step, reason="IOError", message=message))

    def is_write_hung(self) -> bool:
        """Return whether this rank's `write_files` has made no progress for `SLOW_SAVE_SECONDS`."""
        io_bytes, now = procfs.read_thread_io_bytes(self._thread_id), self._clock()
        if self._write_progress is None or io_bytes != self._write_progress[0]:
            self._write_progress = io_bytes, now
        return now - self._write_progress[1] > SLOW_SAVE_SECONDS

    def _poll_progress(self) -> bool:
        """Return whether the background thread has read or written data since the last call."""
        before, self._io_bytes = self._io_bytes, procfs.read_thread_io_bytes(self._thread_id)
        self._progressed_at = self._clock()
        return self._io_bytes - before >= procfs.MIN_PROGRESS_BYTES

    def wait(self) -> bool:
        """Wait for all commits, and return whether the last save succeeded. Raises FencedError."""
        self._wait_for_commits(0)
        return not self._has_failed

    def wait_unless_hanging(self) -> None:
        """Wait for all commits, or until the volume hangs. Raises FencedError."""
        while self._pending and not is_volume_hanging():
            self.wait_briefly(1.0)

    def wait_briefly(self, seconds: float) -> None:
        """Wait for all commits, but for no longer than `seconds`, and report the commits that have ended."""
        self._is_waiting = True
        futures.wait(self._pending, seconds)
        self._is_waiting = False
        self.poll()

    def finish(self, *, is_result: bool = True) -> bool:
        """Wait as `wait` does, and also for the copy to remote storage. See `CheckpointStore.wait_for_uploads`."""
        is_saved = self.wait()
        if self._update_history(is_training=False):
            run_or_defer(self._write_history)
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
        self, volume: Volume, fence: Fence, draft: Path, step: int, seal: Callable[[], Manifest], is_finished: bool
    ) -> Checkpoint | CheckpointProblem | None:
        """Commit a draft and apply retention. Runs in the background thread."""
        try:
            committed = commit_draft(volume, fence, draft, seal())
            began = self._drafts.get(draft, time.monotonic())
            event = make_checkpoint_event(committed, fence.holder.incarnation, began)
            self._rejected.discard(step)
            keep = self._config.run.checkpoint.keep
            apply_retention(volume, fence, step, self._rejected, keep, self._store.best_steps or (), self._verifier)
            stored_snapshots.delete_replaced(volume, fence, step)
            self._latest[volume.call] = step
            if self._known_steps is not None:
                self._known_steps.add(step)
            self._record_commit(volume, fence, step, is_finished=is_finished)
            self._make_room(committed.bytes)
            return replace(event, stalled_seconds=round(self._stalled_seconds, 3))
        except (OSError, RejectedError, CheckpointOverwrittenError) as error:
            return self._describe_problem(step, error)
        finally:
            volume.try_discard(draft)
            self._drafts.pop(draft, None)

    def _make_room(self, size: int | None = None) -> None:
        """Delete older checkpoints of all calls. See `space.make_room`. Runs in the background thread."""
        space.make_room_from_caches(self._store.volume, size)
        if (fence := self._store.fence) is not None:
            best = [step for step in self._store.best_steps or () if step not in self._rejected]
            for call, step in list(self._latest.items()):
                space.make_room(Volume(self._store.volume.job_dir, call), fence, step, best, size)

    def _make_room_after_commits(self) -> None:
        with suppress(RuntimeError):  # The thread has ended if the script saves at exit.
            self._executor.submit(self._make_room).result()

    def _sweep(self, volume: Volume, fence: Fence) -> None:
        """Delete the drafts of failed groups, under the fence so that a newer incarnation's draft is never deleted."""
        with fence.locked(write_claim=False):
            volume.sweep(keep=self._drafts)

    def _report(self, event: Checkpoint | CheckpointProblem | None) -> None:
        if event is None:
            return
        self._store.report_save(event, self._volume.call if self._volume is not None else "")
        self._has_failed = isinstance(event, CheckpointProblem)
        if isinstance(event, CheckpointProblem) and event.reason == "DiskFull":
            self._make_room_after_commits()
        if isinstance(event, Checkpoint):
            self.committed_step, self._result_deadline = event.step, None
            self._commit_seconds = event.seconds
            self._slow_seconds = max(SLOW_SAVE_SECONDS, 3 * event.seconds)

    def _describe_problem(self, step: int, error: BaseException | str) -> CheckpointProblem | None:
        assert self._config.job_dir is not None
        if isinstance(error, OSError) and error.errno == errno.ECANCELED:  # A stop has a newer state.
            return None
        self._is_volume_error = isinstance(error, OSError | RejectedError)
        if isinstance(error, OSError):
            message = describe_os_error(error, Volume(self._config.job_dir))
            return CheckpointProblem(step=step, reason=classify_os_error(error), message=message)
        if isinstance(error, RejectedError):
            error = RejectedError(
                f"the checkpoint read back differently than it was written ({error}), so the previous one is kept: "
                f"check {name_storage()}"
            )
        reason = "NotVerified" if isinstance(error, RejectedError | CheckpointOverwrittenError) else "IOError"
        return CheckpointProblem(step=step, reason=reason, message=str(error))

    # The identity of the call

    @abstractmethod
    def identify_call(self, *, by_position: bool = False) -> str:
        """Return a text that is the same for the current call in each start of a program that repeats itself.

        Args:
            by_position: Whether to leave out the settings, the data and the directory, which a script may generate.
        """

    def mark_exhausted(self) -> None:  # noqa: B027
        """Record with the call's result that its loop has reached its end, so that a longer loop can continue."""

    def open_call(self) -> Volume:
        """Return the directory of the current call."""
        self._volume = self._store.volume
        return self._volume

    def find_call_name(self) -> str:
        """Return the name of the current call's directory, or an empty string if there is no usable volume."""
        with suppress(OSError):
            return self.open_call().call if self.is_enabled else ""
        return ""

    @property
    def call_number(self) -> int:
        """The value for `Label.call`."""
        return paths.parse_call_number(self.call_name)

    def describe_misfit(self, *, has_other_snapshot: bool) -> str:
        """Return why the first call after an update would leave the job's state behind, or an empty string."""
        return "it has another model, optimizer or sample order" if has_other_snapshot else ""

    def find_recorded_call(self) -> int:
        """Return the number of the directory that the current call continues, or 0 if the volume has none."""
        return 0
