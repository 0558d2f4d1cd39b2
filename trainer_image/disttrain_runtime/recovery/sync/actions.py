"""`SyncActions`: reviews the state, takes a snapshot or writes a checkpoint, once all ranks have agreed to."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from disttrain_contract.env import compute_stop_seconds
from disttrain_contract.messages import RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.checks.review import Reviewer
from disttrain_runtime.recovery.client import SaveReason, SaveRequest, SessionClient
from disttrain_runtime.recovery.repeats.difference import DifferenceTest
from disttrain_runtime.recovery.saving.save import CheckpointSaver, Draft, TakenSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.snapshots.taker import SnapshotTaker
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.sync.coordinator import PendingRequests, Request
from disttrain_runtime.serialization.digests import Hashes, reuse_hashes
from disttrain_runtime.system.lookups import Lookups, reuse_lookups


@dataclass(frozen=True, slots=True)
class StateReview:
    """A review at the present sync point, with its duration and the results that a snapshot can use again."""

    is_finite: bool
    seconds: float
    hashes: Hashes
    lookups: Lookups


class PresentPoint:
    """Where the training of one call is.

    Attributes:
        client: The training call, once it runs.
        step: The number of completed steps.
        count: The number of sync points that this process has passed.
        step_seconds: The time between the last two of them.
        before_barrier: Is called before a sync point waits for all ranks.
    """

    client: SessionClient

    def __init__(self) -> None:
        self.step = self.count = 0
        self.step_seconds = 0.0
        self.before_barrier: Callable[[], None] = lambda: None


@dataclass(eq=False)
class SyncActions:
    """The actions of one training call on one rank. The constructor and most methods are collectives.

    Attributes:
        is_snapshot_in_use: Whether any rank writes a checkpoint from the last snapshot, which must not be overwritten.
        has_lost_save: Returns whether the last checkpoint was discarded together with its snapshot in the background.
        is_script_save_slow: Whether the script's last save took more than half of the time that a stop has.
    """

    runtime: RankRuntime
    group: Group
    checkpoints: CheckpointManager
    snapshots: Snapshots
    saver: CheckpointSaver
    reviewer: Reviewer
    status: CallStatus
    test: DifferenceTest

    def __post_init__(self) -> None:
        self._taker = SnapshotTaker(self.snapshots)
        self.point = PresentPoint()
        self.requests = PendingRequests(self.group)
        self.is_snapshot_in_use = self.is_script_save_slow = False
        self.has_lost_save: Callable[[], bool] = lambda: False

    def announce(self, *, is_training: bool = True) -> None:
        """Tell the agent from where a recovery would start. This does not communicate."""
        snapshots = self.snapshots
        if self.checkpoints.is_enabled:
            mode, effect = RecoveryMode.CHECKPOINT, "returns to the last checkpoint"
        else:
            mode, effect = RecoveryMode.RESTART, "starts training over, as there is no volume"
        if snapshots.obstacle:
            self.status.add_note(f"snapshots are off, so a failure {effect}: {snapshots.obstacle}", mode)
        if snapshots.budget.shortage:
            self.status.add_note(
                "each snapshot overwrites the previous one, so losing a pod before the new one is complete "
                f"{effect}. Two generations do not fit: {snapshots.budget.shortage}"
            )
        if snapshots.is_enabled and is_training:
            self.status.set_mode(RecoveryMode.MEMORY, can_resize=snapshots.can_resize)
        else:
            self.status.set_mode(mode)

    def advance_test(self, *, must_decide: bool, must_stop: bool = False) -> None:
        """Compare the repeated steps. Once the restored state has passed, no newer one that was skipped is needed."""
        test = self.test
        test.advance(self.point.step, must_decide=must_decide, must_stop=must_stop)
        may_save = must_decide or must_stop or not test.postpones_snapshot(self.point.count)
        if may_save and not test.forbids_saves:
            self.checkpoints.set_aside_skipped_steps()

    # Reviews and snapshots

    def complete_start(self) -> StateReview:
        """Check the first step. It completes a recovery, so it is reported only afterward."""
        reviewed = self.review()
        self.reviewer.publish_checks()
        self.snapshots.begin_training()
        self.status.report(self.point.step)
        return reviewed

    def review(self) -> StateReview:
        """Review the state while training waits. The duration leaves out the waits for the device and the operator."""
        self.snapshots.finish_copy()
        self.group.wait_for_device()
        began = self.runtime.clock()
        script_files.current.flush_shared_logs()  # A save or a stop need not follow a barrier.
        with reuse_hashes() as hashes, reuse_lookups() as lookups:
            is_finite = self.reviewer.review(self.point.client, self.point.step)
        return StateReview(is_finite, self.runtime.clock() - began - self.reviewer.finding_seconds, hashes, lookups)

    @property
    def can_take_snapshot(self) -> bool:
        return self.snapshots.is_enabled and not self.is_snapshot_in_use

    @property
    def can_overlap(self) -> bool:
        """Whether both the copy and the review of the next snapshot can run during the next step."""
        return self.snapshots.can_overlap and self.reviewer.can_defer_check

    def start_snapshot(self, *, is_for_save: bool = False) -> TakenSnapshot | None:
        """Begin a review and a snapshot that end in the background. See `SnapshotTaker.start_in_background`."""
        self.group.wait_for_device()
        began = self.runtime.clock()
        with reuse_hashes() as hashes, reuse_lookups():
            self.reviewer.find_problems(self.point.client, self.point.step)
            start_check = partial(self.reviewer.defer_check, self.point.client, self.point.step)
            taken = self._taker.start_in_background(
                self.point.client, self.point.step, began, start_check, is_for_save=is_for_save
            )
        self.reviewer.repeats.note_snapshot(self.point.step)
        self.requests.own &= ~Request.SNAPSHOT
        return None if taken is None else replace(taken, hashes=hashes)

    def take_snapshot(
        self,
        *,
        can_wait: bool = False,
        is_optional: bool = False,
        stop_at: float | None = None,
        reviewed: StateReview | None = None,
    ) -> TakenSnapshot | None:
        """Review the state, and copy it while training waits, unless it may be wrong.

        Args:
            can_wait: Whether the snapshot may be left to a later step while its memory is being allocated.
            is_optional: Whether a snapshot of a later step would do as well.
            stop_at: In a stop, the reading of the clock by which the snapshot must be complete.
            reviewed: A review of this very state, which then is not repeated.

        Returns:
            The new snapshot, from which a checkpoint can be written, or None.
        """
        snapshots = self.snapshots
        if not self.point.count:  # The source of the restored state stays until a new step has passed its checks.
            return None
        taken = None
        reviewed = reviewed or self.review()
        began = self.runtime.clock() - reviewed.seconds
        with reuse_hashes(reviewed.hashes) as hashes, reuse_lookups(reviewed.lookups):
            if not reviewed.is_finite:
                self._taker.postpone(began)
            elif is_optional and self._should_keep_earlier_state:
                self.requests.add(Request.SNAPSHOT)  # If the scale collapses, the skipped updates must be repeated.
                return None
            elif self.can_take_snapshot:
                self.requests.snapshot_put_off_at = None
                taken = self._taker.take_blocking(
                    self.point.client, self.point.step, began, can_wait=can_wait, stop_at=stop_at
                )
                self.reviewer.repeats.note_snapshot(self.point.step)
                self.announce()
        # Snapshots have been turned off, and their memory holds no complete one.
        is_memory_unused = bool(snapshots.obstacle) and snapshots.latest is None
        if is_memory_unused:
            snapshots.drop()
        self.requests.own &= ~Request.SNAPSHOT
        return None if taken is None else replace(taken, hashes=hashes)

    @property
    def _should_keep_earlier_state(self) -> bool:
        """Whether `GradScaler` is skipping updates, and a recovery could still return to an earlier state."""
        if not self.reviewer.is_scale_falling:
            return False
        return self.snapshots.latest is not None or self.runtime.checks.has_restored

    # Checkpoints

    def save(self, reason: SaveReason, *, can_finish_later: bool = False) -> None:
        """Take a snapshot, and have the client write a checkpoint.

        Args:
            reason: Why it is written.
            can_finish_later: Whether the snapshot and its review may end during the next step.
        """
        phase = self.runtime.heartbeat.phase
        self.advance_test(must_decide=True)  # This ends the process if the live state must not be saved.
        self.snapshots.finish_copy()
        self.requests.is_commit_requested = self.requests.is_save_put_off = False
        needs_snapshot = reason is not SaveReason.RESULT  # No step follows the result.
        can_save = self.point.client.prepare_save(self.saver, reason)
        if can_save and can_finish_later and self._can_save_in_background():
            self.is_snapshot_in_use = False
            self.requests.snapshot_put_off_at = None
            taken = self.start_snapshot(is_for_save=True)
            self.status.check_losses()
            if taken is None:
                self.has_lost_save = lambda: True
            else:
                self.write_checkpoint(reason, taken)
        elif can_save:
            self.is_snapshot_in_use = False
            taken = self.take_snapshot() if needs_snapshot else None
            self.status.check_losses()
            self.write_checkpoint(reason, taken)
        elif needs_snapshot:
            self.is_snapshot_in_use = bool(self.group.all_reduce_max([self.saver.is_reading])[0])
            self.take_snapshot()
        # If the job has storage that could not take this checkpoint, an outdated snapshot stays for the next attempt.
        is_save_outstanding = not can_save and self.checkpoints.is_enabled
        if reason is SaveReason.PERIODIC and not is_save_outstanding:
            self._drop_outdated_snapshot()
        self.runtime.heartbeat.enter(phase)

    def _can_save_in_background(self) -> bool:
        """Return whether a checkpoint may depend on a copy that can still be discarded. It follows `finish_copy`."""
        snapshots = self.snapshots
        if not self.runtime.config.run.checkpoint.asynchronous:  # It waits for its commit anyway.
            return False
        if self.has_lost_save():  # A state that fails every such copy must still get its checkpoints.
            return False
        return snapshots.is_enabled and self.can_overlap and not self._taker.has_turns

    def write_checkpoint(self, reason: SaveReason, taken: TakenSnapshot | None) -> None:
        """Have the client write a finite state, from the snapshot of this step if one was taken."""
        if not self.reviewer.is_finite:
            return
        # The save may fail, and it may need the memory. Storing the snapshot needs none.
        if self.has_outdated_snapshot and self.snapshots.store():
            self.snapshots.drop()
        self.has_lost_save = taken.is_discarded if taken is not None else lambda: False
        self.point.client.save_checkpoint(self.saver, SaveRequest(self.point.step, reason, taken))
        self.reviewer.repeats.note_checkpoint(self.point.step)

    def cancel_save(self) -> None:
        """Give up the checkpoint that is being written from the snapshot, so that a new snapshot can be taken."""
        self.saver.cancel()
        self.is_snapshot_in_use = False

    @property
    def has_outdated_snapshot(self) -> bool:
        """Whether a snapshot remains although no more are taken, as when the pod has become short of memory."""
        return bool(self.snapshots.obstacle) and self.snapshots.latest is not None

    def _drop_outdated_snapshot(self) -> None:
        """Drop the last snapshot of a call that takes no more, after a save.

        It goes even if nothing can be written, because an OOM kill would lose the live state as well.
        """
        if self.has_outdated_snapshot:
            self.saver.wait()
            self.snapshots.store()
            self.snapshots.drop()

    @contextmanager
    def save_with_script(self, source: Path) -> Iterator[Draft | None]:
        """Make a checkpoint of what the script saves to `source` inside the block, and then take a snapshot."""
        phase = self.runtime.heartbeat.phase
        self.advance_test(must_decide=True)  # This ends the process if the live state must not be saved.
        self.requests.is_commit_requested = False
        self.snapshots.finish_copy()
        if self.point.count:  # The script's save may delete its last intact one.
            self.group.wait_for_device()
            self.reviewer.check_state(self.point.client, self.point.step)
            self.status.check_losses()
        if not self.reviewer.is_finite:
            yield None
            return
        with ExitStack() as digests, self.saver.save(self.point.step, source=source) as draft:
            began = self.runtime.clock()
            yield draft
            is_slow = self.runtime.clock() - began > compute_stop_seconds(self.runtime.config.run.grace_seconds) / 2
            self.is_script_save_slow = bool(self.group.all_reduce_max([is_slow])[0])
            # The snapshot cannot be put off, because the save may have deleted files that the last one refers to.
            if not self.saver.wait_for_reads(is_optional=True):
                self.saver.cancel()
            self.is_snapshot_in_use = False
            if (taken := self.take_snapshot()) is not None:  # The record of the checkpoint describes the same state.
                digests.enter_context(reuse_hashes(taken.hashes))
            self.runtime.heartbeat.enter(Phase.SAVING)
        self.reviewer.repeats.note_checkpoint(self.point.step)
        self._drop_outdated_snapshot()
        self.runtime.heartbeat.enter(phase)
