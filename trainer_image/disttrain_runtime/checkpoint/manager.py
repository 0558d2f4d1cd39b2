"""`CheckpointManager`: restores and schedules the checkpoints of a training call, in any format.

The manager decides where the call starts and when a save is due. Its `writer`, `committer` and `steps` do the saving.
Nothing here is collective. `recovery.saving.save` and `recovery.restore.find` broadcast the results of rank zero.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.messages import Restore
from disttrain_contract.rollback import Rollback
from disttrain_runtime.checkpoint import stored_snapshots
from disttrain_runtime.checkpoint.commit import convert_os_errors
from disttrain_runtime.checkpoint.committer import Committer
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import Manifest
from disttrain_runtime.checkpoint.saved_steps import SavedSteps
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import BackgroundWriter
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.system.schedule import StepTime
from disttrain_runtime.system.volume_state import is_volume_hanging, run_or_defer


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
    `committer`, and ends the call with `finish`.

    Attributes:
        call_name: The directory that rank zero has chosen for the call, which depends on the volume's contents at that
            time.
        volume: That directory, once this rank has opened it.
    """

    def __init__(
        self,
        config: WorkerConfig,
        reporter: Reporter,
        clock: Callable[[], float] = time.monotonic,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        self.config = config
        self._reporter = reporter
        self._clock = clock
        self._store = CheckpointStore(config, reporter, is_cancelled)
        self.steps = SavedSteps(self, self._store)
        self.writer = BackgroundWriter(self, self._store, self.steps, clock)
        self.committer = Committer(self, self._store, self.steps, self.writer, clock)
        self._reset_call()

    def _reset_call(self) -> None:
        self.volume: Volume | None = None
        self.steps.rejected, self.steps.has_new_spike = set(), False
        self._store.last_save = StepTime(0, self._clock())
        self._store.tuner.history = None
        self.committer.reset()
        self._deferred_restore: Restore | None = None
        self._rollback_step: int | None = None
        """The last step to keep once training has gone back from incomplete states."""
        self.call_name = ""

    @property
    def is_enabled(self) -> bool:
        """Whether the job has a volume."""
        return self.config.job_dir is not None

    def join(self, config: WorkerConfig) -> None:
        """Prepare for a training call. Drafts that were not committed are given up."""
        self.config = config
        self.committer.stalled_seconds = 0.0
        if not self.committer.pending:
            self.steps.drafts.clear()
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
        self.committer.wait()
        self._store.rejections.rollback = rollback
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
        self.committer.committed_step = start.step if start.is_verified else None
        self._store.last_save = StepTime(start.step, self._clock())
        start, message = self._prefer_stored_snapshot(start, message, snapshot_owner, num_shards)
        if (rollback := self._store.rejections.rollback) is not None:
            own_step = max(own_step, loaded_step)
            start, message = self._apply_rollback(rollback, start, message, named, read_step, own_step)
            if start.refused is not None:
                return start
        is_resumable = start.step > 0 and not start.is_finished
        is_outdated = own_step > start.step + (repeatable_steps if is_resumable else 0)
        is_given_up = prefers_own_step(start.world_size) and is_resumable and not is_outdated
        if is_given_up:
            self.committer.committed_step = None  # That step must be saved again when training reaches it.
            message = replace(message, skipped=(f"step {start.step}: the loop cannot return to it", *message.skipped))
        if is_outdated or is_given_up:
            start = StartingPoint(step=own_step, is_plain=is_given_up)
            message = replace(message, step=own_step, source="script", digest="")
            self._store.last_save = StepTime(own_step, self._clock())
        if not start.is_finished:
            self._store.tuner.start(
                self._store.holder.job_uid, self._clock(), has_lost_state=self.config.identity.incarnation > 1
            )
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
        self.committer.committed_step = None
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
    def describe_checkpoint(self, manifest: Manifest, *, is_finished: bool) -> Callable[[Path], Manifest]:
        """Return a function for the background thread that adds the format's own files and fields to a draft."""

    def record_commit(self, volume: Volume, fence: Fence, step: int, *, is_finished: bool) -> None:  # noqa: B027
        """Act after a commit and its retention, in the background thread."""

    def reject(self, digest: str, reason: str) -> None:
        """Make this job skip the checkpoint with this digest. See `Rejections.reject`. Any rank."""
        self._store.rejections.reject(digest, reason)

    def expect_bytes(self, size: int) -> None:
        """Set the estimated size of a checkpoint, for the advice about a volume that is too small for the first one."""
        self._store.expected_bytes = size

    def confirm_start(self) -> None:
        """Record that the restored state has led to a new step."""
        self._store.rejections.confirm_snapshot()

    def set_aside_skipped_steps(self) -> None:
        """Move the states that a rollback has skipped out of the way, once the state that it took has passed its tests.

        Raises:
            StorageError: The volume or remote storage cannot be used.
        """
        step, self._rollback_step = self._rollback_step, None
        if step is not None and self.is_enabled:  # A later job knows nothing of the rollback.
            with convert_os_errors(self._store.volume):
                self._store.set_aside_steps(self.open_call(), step)
            self.steps.rejected = {each for each in self.steps.rejected if each <= step}

    def resume(self, step: int, schedule: tuple[int, float] | None = None) -> None:
        """Continue with state from memory, and fence older incarnations. Rank zero only.

        This does not wait for the volume, because a full or hanging disk is no reason to lose that state.

        Args:
            step: The number of completed steps.
            schedule: The `Committer.export_schedule` of an earlier process. Without it, a save is due at once.
        """
        if self.config.job_dir is not None:
            self.committer.deferred_claim = partial(self._claim, self._store.inherit(), step)
            if not is_volume_hanging():  # A blocked thread would keep this process from exiting in the next recovery.
                self.committer.start_claim()
        self._store.last_save = StepTime(max(step - 1, 0), -math.inf)
        if schedule is not None:
            self._store.last_save = StepTime(schedule[0], self._clock() - schedule[1])
        call = paths.parse_call_number(self.call_name)
        self._report_restore(Restore(step=step, source="memory", call=call))

    def _report_restore(self, restore: Restore) -> None:
        self._reporter.report_restore(restore)

    def _claim(self, fence: Fence, step: int) -> None:
        """Fence older incarnations, in the background thread. If the volume fails, the next save reports that."""
        volume = self._store.volume
        with suppress(OSError):  # This comes first, because a full volume may refuse the claim.
            steps = volume.steps()
            self.steps.known = None if self._store.has_directory_per_pod else {*steps}
            if saved := [each for each in steps if each <= step]:
                self.steps.latest[volume.call] = saved[0]
        with suppress(OSError):
            self.committer.sweep(volume, fence)
            call = Volume(volume.job_dir, self.call_name)
            stored_snapshots.delete_incomplete(call, fence, self.config.rank_info.world_size)
            fence.claim(allow_takeover=False)
        self._store.tuner.start(self._store.holder.job_uid, self._clock(), has_lost_state=False)

    def is_due(self, step: int) -> bool:
        """Report finished saves, and return whether `spec.checkpoint` asks for one after `step`. Rank zero only.

        Raises:
            FencedError: A newer incarnation has claimed the volume.
        """
        if not self.is_enabled:
            return False
        self.committer.poll()
        if self.committer.deferred_claim is not None and not is_volume_hanging():
            self.committer.start_claim()
        if (self.committer.pending or self.steps.drafts) and self.config.run.checkpoint.every_steps is None:
            return False
        return self._store.is_due(step, self._clock()) and not is_volume_hanging()

    def finish(self, *, is_result: bool = True) -> bool:
        """Wait as `wait` does, and also for the copy to remote storage. See `RemoteAccess.wait_for_uploads`."""
        is_saved = self.committer.wait()
        if self._store.tuner.update(self._clock(), is_training=False):
            run_or_defer(self._store.tuner.write)
        # After a failed save the result is only in memory, and an error would keep the script from saving it.
        self._store.remote.wait_for_uploads(is_result=is_result and is_saved)
        return is_saved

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
        self.volume = self._store.volume
        return self.volume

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
