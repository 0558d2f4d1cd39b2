"""`SyncPoints`: the actions between two steps, and their order.

A *sync point* is a place between two steps from which training could resume. The training session calls `run` at each.
Usually a rank only compares counters and reads the clock there, and waits for neither its peers nor its device.

Everything else needs all ranks, and so happens at a *barrier*. A sync point has one for either of two reasons:

- A *fixed* request follows from facts that all ranks share, such as the step number, so they meet without a message.
- A single rank wants something, for example because its clock says that a snapshot is due or it has received SIGTERM.
  The ranks then choose one of the next sync points in the background.

At the barrier, the requests of all ranks are combined into the *agreed* ones. Each decision that leads to a collective
must rest on those, or on other values that are equal on all ranks. The ranks take the first action that applies:

1. Stop, with a checkpoint. If there is time, two more steps follow, with which the next processes test that state.
2. Write a checkpoint, after a snapshot.
3. Take a snapshot, which copies the state into memory, after a review.
4. Review the state: test that it can be saved, that it is finite, and that its replicas are equal.

Two kinds of work continue while the next steps run. A periodic snapshot of a large state is copied and reviewed in the
background, so later actions first wait for that copy. And a checkpoint is written from the memory of its snapshot, so
the next snapshot is put off until the files are complete. A stop cancels that checkpoint instead. If the copy for a
checkpoint is discarded, that checkpoint is never committed, and a later step is saved from a blocking snapshot.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import IntFlag, auto
from functools import partial
from pathlib import Path
from typing import NoReturn

from disttrain_contract.env import compute_stop_seconds
from disttrain_contract.messages import RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerStoppedError, TrainingStopped, WorkerError
from disttrain_runtime.rank import script_files, training_start
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.checks.review import Reviewer
from disttrain_runtime.recovery.client import SaveReason, SaveRequest, SessionClient
from disttrain_runtime.recovery.repeats.difference import DifferenceTest
from disttrain_runtime.recovery.saving.save import CheckpointSaver, Draft, TakenSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.snapshots.taker import SnapshotTaker
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.sync.coordinator import StepCoordinator
from disttrain_runtime.recovery.sync.stop import SYNC_POINTS_AFTER_STOP, StopPlan, has_time_for_steps
from disttrain_runtime.recovery.sync.stop_save import StopSaver
from disttrain_runtime.serialization.digests import Hashes, reuse_hashes
from disttrain_runtime.system.lookups import Lookups, reuse_lookups

logger = logging.getLogger(__name__)

FIRST_REVIEWS = (1, 2, 4, 8)
"""The sync points of a process at which it always reviews its state, so that the status names a problem early."""
SLOW_WRITE_SECONDS = 30.0
"""The status says so if a snapshot that is due has waited this long for a checkpoint."""
MAX_FOLLOW_FRACTION = 0.05
"""The fraction of the time that the snapshots after the script's saves may take."""
CALL_LISTENERS: list[Callable[[SyncPoints], None]] = []
"""They are told when a training call begins. Only `disttrain verify` adds one."""


@dataclass(frozen=True, slots=True)
class _Review:
    """A review at the present sync point, with its duration and the results that a snapshot can use again."""

    is_finite: bool
    seconds: float
    hashes: Hashes
    lookups: Lookups


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedStop:
    """A stop whose state has been saved, while the ranks make the steps that the next processes will repeat.

    Attributes:
        step: The step that was saved.
        last_count: The number of the sync point at which the ranks end.
        signaled_rank: A rank that has received SIGTERM.
    """

    step: int
    last_count: int
    signaled_rank: int


class Request(IntFlag):
    """A rank's request or notice to the others at a barrier."""

    REVIEW = auto()
    NEWS = auto()
    """The rank has something for the status, which needs no pass over the state."""
    SNAPSHOT = auto()
    SAVE = auto()
    UPLOADING = auto()
    """The rank is still writing or uploading its files of a checkpoint."""
    READING = auto()
    """It writes them from the last snapshot, which must not change."""
    BUSY = auto()
    """A checkpoint that was asked for must wait for a later step."""
    POSTPONE = auto()
    """The rank cannot resume well at this sync point, so a snapshot, a checkpoint or a stop waits for the next one."""


_NOTHING = Request(0)


class SyncPoints:
    """The sync points of one training call on one rank. The constructor and most methods are collectives.

    Attributes:
        client: The training call, once it runs.
        step: The number of completed steps.
        count: The number of sync points that this process has passed.
        before_barrier: Is called before a sync point waits for all ranks.
    """

    client: SessionClient

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        checkpoints: CheckpointManager,
        snapshots: Snapshots,
        saver: CheckpointSaver,
        reviewer: Reviewer,
        status: CallStatus,
        test: DifferenceTest,
    ) -> None:
        self._test = test
        self._saved_stop: _SavedStop | None = None
        self._step_seconds = 0.0
        """The time between the last two sync points."""
        self._runtime = runtime
        self._group = group
        self._checkpoints = checkpoints
        self._snapshots = snapshots
        self._taker = SnapshotTaker(snapshots)
        self._saver = saver
        self._reviewer = reviewer
        self._status = status
        self._barriers = StepCoordinator(group)
        self._reports = StepCoordinator(group)
        run = runtime.config.run
        # Pods that were created at different times may have different settings, so those of rank zero apply.
        intervals = [0, 0]
        if group.is_rank_zero:
            intervals = [run.snapshot_every_steps or 0, run.checkpoint.every_steps or 0]
        self._snapshot_steps, self._save_steps = group.all_reduce_max(intervals)
        self._stop_seconds = compute_stop_seconds(run.grace_seconds)
        self._stop_saver = StopSaver(runtime, group, checkpoints, snapshots, saver)
        self._requests = _NOTHING
        """What this rank will ask for at the next barrier."""
        self._postponed: Request | None = None
        """The fixed requests of the last sync point, if it has postponed them."""
        self._is_snapshot_in_use = False
        """Whether any rank writes a checkpoint from the last snapshot, which must therefore not be overwritten."""
        self._is_commit_requested = False
        """Whether this rank has written its shard of a checkpoint, and has asked for the barrier that commits it."""
        self._is_save_put_off = False
        """Whether a checkpoint was asked for while the previous one kept rank zero busy."""
        self._has_lost_save: Callable[[], bool] = lambda: False
        """Returns whether the last checkpoint was discarded together with its snapshot in the background."""
        self._is_script_save_slow = False
        """Whether the script's last save took more than half of the time that a stop has."""
        self._snapshot_put_off_at: float | None = None
        """Since when a snapshot has been waiting for a checkpoint to release the previous one."""
        self._continues_large_state = False
        """Whether earlier processes have made the first reviews, and snapshots in the background repeat them soon."""
        self._synced_at = runtime.clock()
        self._followed_save_at = -math.inf
        """When a save of the script has last caused a request for a snapshot."""
        self._synced_step = 0
        """The step of the previous sync point. A loop may take several steps between two of them."""
        self.step = self.count = self._first_step = 0
        self.before_barrier: Callable[[], None] = lambda: None

    def begin(self, client: SessionClient, step: int) -> None:
        """Start counting at the restored step. This does not communicate."""
        self.client = client
        self.step = self._synced_step = self._first_step = step
        training_start.has_stepped = False
        for listener in CALL_LISTENERS:
            listener(self)

    def find_saved_steps(self) -> tuple[int, int]:
        """Return the step of the snapshot, or of the checkpoint if they are off, and the step of the checkpoint.

        This is for rank zero, and waits only for its commits.
        """
        self._checkpoints.wait()
        self._snapshots.finish_copy()
        checkpoint = self._checkpoints.committed_step or 0
        if not self._snapshots.is_enabled:
            return checkpoint, checkpoint
        if self._snapshots.latest is None:
            return 0, checkpoint
        return self._snapshots.latest.step, checkpoint

    def discard_snapshot(self) -> None:
        """Drop this rank's parts, as the loss of its pod would. This does not communicate."""
        self._snapshots.finish_copy()
        self._snapshots.close()

    def announce(self, *, is_training: bool = True) -> None:
        """Tell the agent from where a recovery would start. This does not communicate."""
        snapshots = self._snapshots
        if self._checkpoints.is_enabled:
            mode, effect = RecoveryMode.CHECKPOINT, "returns to the last checkpoint"
        else:
            mode, effect = RecoveryMode.RESTART, "starts training over, as there is no volume"
        if snapshots.obstacle:
            self._status.add_note(f"snapshots are off, so a failure {effect}: {snapshots.obstacle}", mode)
        if snapshots.budget.shortage:
            self._status.add_note(
                "each snapshot overwrites the previous one, so losing a pod before the new one is complete "
                f"{effect}. Two generations do not fit: {snapshots.budget.shortage}"
            )
        if snapshots.is_enabled and is_training:
            self._status.set_mode(RecoveryMode.MEMORY, can_resize=snapshots.can_resize)
        else:
            self._status.set_mode(mode)

    def request(self, request: Request) -> None:
        """Ask for something at one of the next sync points. This does not wait for other ranks."""
        self._requests |= request
        self.request_barrier()

    def request_save(self, *, is_snapshot_enough: bool) -> None:
        """Ask for a checkpoint soon, or only for a snapshot if that is enough. A single rank may call this."""
        if is_snapshot_enough and self._snapshots.is_enabled:
            self.request(Request.SNAPSHOT)
        else:
            self.request(Request.SAVE)

    def request_barrier(self) -> None:
        """Ask for a barrier at one of the next sync points. Any thread may call this."""
        self._barriers.request()

    # Every sync point

    def run(self, *, script_saves: bool, is_last: bool, needs_snapshot: bool = False, postpones: bool = False) -> None:
        """Pass a sync point, and review, take a snapshot, save, report or stop there if that is due.

        Args:
            script_saves: Whether the script saves this step itself, which takes the place of a periodic checkpoint.
            is_last: Whether training ends here, so that the result is saved next.
            needs_snapshot: Whether the steps so far must not be repeated, as before a private model is evaluated.
            postpones: Whether this rank cannot resume well here, and wants all but a review to wait for the next point.

        Raises:
            TrainingStopped: The group has stopped, because this rank received SIGTERM.
            PeerStoppedError: It has stopped for another rank.
        """
        runtime = self._runtime
        self.count += 1
        step_seconds = self._step_seconds = self._measure_step()
        if self._saved_stop is not None and not is_last:
            self._continue_stop(
                self._saved_stop, script_saves=script_saves, needs_snapshot=needs_snapshot, postpones=postpones
            )
            return
        self.cancel_stop()
        if runtime.stop_requested:
            self.request_barrier()
        training_start.has_stepped = True
        self._follow_script_saves()
        is_barrier_requested = self._barriers.advance()
        must_report = self._reports.advance()

        # A snapshot that is needed cannot be put off, so training waits until no checkpoint uses the previous one.
        if needs_snapshot and self._is_true_on_any_rank(self._saver.is_reading):
            self._saver.wait_for_files()
        # A drain could not wait for the end of a slow save of the script, so a snapshot precedes that save.
        needs_snapshot |= script_saves and self._is_script_save_slow

        fixed = self._find_fixed_requests(is_last=is_last, needs_snapshot=needs_snapshot)
        is_barrier_fixed = bool(fixed) or self._has_passed(self._save_steps) or self._postponed is not None
        if is_barrier_requested or is_barrier_fixed or self._test.needs_barrier(self.count, self.step):
            if self._postponed is not None:
                fixed |= self._postponed
                self._postponed = None
            elif postpones:  # Never twice in a row, or ranks that take turns would never stop.
                self._requests |= Request.POSTPONE
            self._run_barrier(fixed, script_saves=script_saves, is_last=is_last, needs_snapshot=needs_snapshot)

        if self._saved_stop is None:
            self._end_point(step_seconds, must_report=must_report, script_saves=script_saves, is_last=is_last)
        runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def _end_point(self, step_seconds: float, *, must_report: bool, script_saves: bool, is_last: bool) -> None:
        """Report the progress if that is due, and make the requests for the next sync point."""
        self._reviewer.repeats.read_outcomes()
        if self._test.has_news:
            self.request_barrier()
        if must_report:
            self._status.report(self.step, waits=False)
            self._poll_snapshots()
        self._synced_step = self.step
        self._synced_at = self._runtime.clock()
        if not is_last:
            self._plan_next(self._synced_at + step_seconds, script_saves=script_saves)

    def _is_true_on_any_rank(self, condition: bool) -> bool:
        """Return the same answer on all ranks. Collective."""
        return bool(self._group.all_reduce_max([condition])[0])

    def _poll_snapshots(self) -> None:
        """Make the checks that would cost too much in every step, and so run only as often as the progress reports."""
        if self._snapshot_put_off_at is not None:  # Only a barrier shows whether all ranks have written their files.
            self.request_barrier()
        # The next snapshot gives memory back before the pod runs out of it.
        if self._snapshots.is_enabled and self._snapshots.budget.is_short():
            self.request(Request.SNAPSHOT)

    def _follow_script_saves(self) -> None:
        """Ask for a snapshot after a step that has saved, because a repetition would find that step's files."""
        if not script_files.current.has_new_saves:
            return
        report = self._snapshots.describe()
        if report is None or not self._snapshots.is_enabled:
            return
        now = self._runtime.clock()
        # Some scripts save in every step.
        is_affordable = (now - self._followed_save_at) * MAX_FOLLOW_FRACTION >= report.pause_seconds
        if is_affordable:
            self._followed_save_at = now
            self.request(Request.SNAPSHOT)

    def _measure_step(self) -> float:
        """Return the seconds since the previous sync point, or 0 at the first one, which follows the set-up."""
        if self.count == 1:
            return 0.0
        seconds = self._runtime.clock() - self._synced_at
        self._snapshots.add_step(seconds)
        return seconds

    def _find_fixed_requests(self, *, is_last: bool, needs_snapshot: bool) -> Request:
        """Return the requests that every rank makes at this sync point without being told."""
        fixed = _NOTHING
        # With a large state, further early reviews would take longer than the steps that the recovery repeats.
        is_early = self.count == 1 or (self.count in FIRST_REVIEWS and not self._continues_large_state)
        # The step at which the state was damaged before shows whether it is healed.
        has_passed_damage = self._synced_step < self._runtime.config.identity.damaged_step <= self.step
        if is_early or is_last or has_passed_damage:
            fixed |= Request.REVIEW
        # A failure while the result is saved would otherwise return to an older snapshot.
        needs_final_snapshot = is_last and self._snapshots.latest is not None
        if needs_snapshot or needs_final_snapshot or self._has_passed(self._snapshot_steps):
            fixed |= Request.SNAPSHOT
        return fixed

    def _has_passed(self, interval: int) -> bool:
        """Return whether the step has reached a multiple of the interval since the last sync point. 0 means never."""
        return bool(interval) and self.step // interval > self._synced_step // interval

    def _plan_next(self, at: float, *, script_saves: bool) -> None:
        """Request the actions that are due at the next sync point, which is expected at this reading of the clock."""
        # A loss that is not finite, or an update that GradScaler has skipped, may be the first sign of a fault.
        may_be_damaged = self._reviewer.has_suspect_loss or self._reviewer.is_scale_falling
        if may_be_damaged:
            self.request(Request.REVIEW)
        elif self._reviewer.has_news:
            self.request(Request.NEWS)

        # Each rank writes its shard of a checkpoint in the background, and asks once for the commit when it is done.
        must_request_commit = self._saver.has_shards and not self._is_commit_requested
        if must_request_commit and not self._saver.poll_shards():
            self._is_commit_requested = True
            self.request_barrier()

        if not self._group.is_rank_zero:  # One clock decides on the periodic actions.
            return
        if self._status.progress.is_report_due(self.step + 1, at) and not self._status.is_report_pending:
            self._reports.request()
        # The script's save, which follows this sync point, brings both a checkpoint and a snapshot.
        if self._is_save_due() and not script_saves:
            self.request_barrier()
        if self._is_snapshot_due(at) and not script_saves:
            self.request(Request.SNAPSHOT)
        elif not self._snapshots.is_enabled and self._reviewer.is_due(at):  # Otherwise each snapshot has a review.
            self.request(Request.REVIEW)

    def _is_snapshot_due(self, at: float) -> bool:
        """Return whether rank zero should ask for a snapshot at this reading of the clock."""
        if self._snapshot_put_off_at is not None:  # All ranks already ask for it at each barrier.
            return False
        if self._snapshots.needs_retry:  # A copy in the background was discarded.
            return True
        if self._snapshot_steps:  # An interval in steps makes fixed requests.
            return False
        return self._snapshots.is_due(at)

    def _is_save_due(self) -> bool:
        """Return whether rank zero should ask for a checkpoint."""
        has_interval_passed = self._checkpoints.is_due(self.step)
        if not self._reviewer.is_finite:
            return False
        # A user who sets an interval in steps gets these very steps, even if training must wait for the volume.
        if has_interval_passed and self._save_steps:
            return True
        is_wanted = has_interval_passed or self._is_save_put_off or self._has_lost_save()
        return is_wanted and not self._saver.is_busy

    # Barriers

    def _reduce_requests(self, fixed: Request) -> tuple[Request, bool]:
        """Return the requests of all ranks, and whether any must stop."""
        own, self._requests = fixed | self._requests, _NOTHING
        if self._saver.poll_shards():
            own |= Request.UPLOADING
        # A write to a volume that hangs may never end, and must not prevent all further snapshots.
        is_using_snapshot = self._saver.is_reading and not self._checkpoints.is_write_hung()
        if is_using_snapshot:
            own |= Request.READING
        if self._snapshot_put_off_at is not None:
            own |= Request.SNAPSHOT
        if self._group.is_rank_zero:
            if self._is_save_due():
                own |= Request.SAVE
            elif self._saver.is_busy:
                own |= Request.BUSY
            if self._is_snapshot_due(self._runtime.clock()):
                own |= Request.SNAPSHOT
        must_stop, *bits = self._group.all_reduce_max([self._runtime.stop_requested, *(own & bit for bit in Request)])
        return Request(sum(bits)), bool(must_stop)

    def _run_barrier(self, fixed: Request, *, script_saves: bool, is_last: bool, needs_snapshot: bool) -> None:
        """Agree on the requests of all ranks, and carry them out."""
        self._runtime.heartbeat.enter(Phase.COORDINATING)
        self.before_barrier()
        script_files.current.flush_shared_logs()
        agreed, must_stop = self._reduce_requests(fixed)
        self._is_snapshot_in_use = Request.READING in agreed
        if Request.UPLOADING not in agreed:
            self._saver.commit_shards()

        self._advance_test(must_decide=is_last or script_saves or needs_snapshot, must_stop=must_stop)
        reviewed = self._update_status(agreed)
        if self._test.forbids_saves:
            self._requests |= agreed & (Request.SNAPSHOT | Request.SAVE)
            return
        needs_review = Request.REVIEW in agreed and reviewed is None

        if Request.POSTPONE in agreed:
            self._postpone(fixed, agreed, needs_review=needs_review)
            return
        if must_stop:
            if not is_last:
                self._begin_stop(may_continue=not script_saves)
                return
            # Completing is better than stopping. The snapshot keeps the last step if the pod is killed before that.
            fixed |= Request.SNAPSHOT
            agreed |= fixed
            self._cancel_save()
        self._put_off(agreed)

        is_other_save_next = script_saves or is_last  # The script's own save or the result will contain this step.
        can_save = not is_other_save_next and Request.BUSY not in agreed
        if Request.SAVE in agreed and can_save:
            self.save(SaveReason.PERIODIC, can_finish_later=Request.REVIEW not in agreed)
        elif Request.SNAPSHOT in agreed and self._can_take_snapshot:
            is_required = is_last or must_stop or needs_snapshot
            self._run_snapshot(fixed, agreed, reviewed, is_optional=not is_required)
        elif needs_review:
            self._review()
        # Snapshots have been turned off, so a checkpoint replaces the last one, whose memory can then be freed.
        if self._has_outdated_snapshot and not is_last:
            self.save(SaveReason.PERIODIC)

    def _advance_test(self, *, must_decide: bool, must_stop: bool = False) -> None:
        """Compare the repeated steps. Once the restored state has passed, no newer one that was skipped is needed."""
        test = self._test
        test.advance(self.step, must_decide=must_decide, must_stop=must_stop)
        may_save = must_decide or must_stop or not test.postpones_snapshot(self.count)
        if may_save and not test.forbids_saves:
            self._checkpoints.set_aside_skipped_steps()

    def _update_status(self, agreed: Request) -> _Review | None:
        """Publish the checks of the first step and return its review, or publish the news of a later step."""
        if self.count == 1:
            return self._complete_start()
        has_only_news = Request.NEWS in agreed and Request.REVIEW not in agreed  # A review publishes them itself.
        if has_only_news:
            self._reviewer.publish_news()
        return None

    @property
    def _can_take_snapshot(self) -> bool:
        return self._snapshots.is_enabled and not self._is_snapshot_in_use

    def _run_snapshot(self, fixed: Request, agreed: Request, reviewed: _Review | None, *, is_optional: bool) -> None:
        """Take the snapshot of a barrier, in the background if possible."""
        if is_optional and self._test.postpones_snapshot(self.count):
            self._requests |= Request.SNAPSHOT
            if Request.REVIEW in agreed and reviewed is None:
                self._review()
            return
        self._snapshots.finish_copy()
        # A copy in the background may be discarded, and the result of its review comes only after the next step.
        can_finish_later = is_optional and Request.REVIEW not in agreed
        if can_finish_later and self._can_overlap:
            self._start_snapshot()
            return
        # Only the default interval asks again for a snapshot that has waited for its memory.
        can_wait = Request.SNAPSHOT not in fixed and not self._snapshot_steps
        self._take_snapshot(can_wait=can_wait, is_optional=is_optional, reviewed=reviewed)
        if self.count <= FIRST_REVIEWS[-1]:
            has_resumed_after_first_reviews = self._first_step >= FIRST_REVIEWS[-1]
            self._continues_large_state = self._can_overlap and has_resumed_after_first_reviews

    def _postpone(self, fixed: Request, agreed: Request, *, needs_review: bool) -> None:
        """Leave the snapshot and the checkpoint to the next sync point. A review saves nothing, so it need not wait."""
        self._postponed = fixed & Request.SNAPSHOT
        self._requests |= agreed & (Request.SNAPSHOT | Request.SAVE)
        if needs_review:
            self._review()

    def _put_off(self, agreed: Request) -> None:
        """Remember the requests that must wait for the checkpoint that is being written."""
        now = self._runtime.clock()
        self._is_save_put_off |= Request.SAVE in agreed and Request.BUSY in agreed
        is_snapshot_waiting = Request.SNAPSHOT in agreed and self._is_snapshot_in_use
        if not is_snapshot_waiting:
            self._snapshot_put_off_at = None
        elif self._snapshot_put_off_at is None:
            self._snapshot_put_off_at = now
        elif now - self._snapshot_put_off_at > SLOW_WRITE_SECONDS:
            self._status.add_note(
                f"a snapshot has waited for over {SLOW_WRITE_SECONDS:g} s while a checkpoint was written from the "
                "previous one, so a failure at such a time repeats more steps. Use a faster volume"
            )

    def _cancel_save(self) -> None:
        """Give up the checkpoint that is being written from the snapshot, so that a new snapshot can be taken."""
        self._saver.cancel()
        self._is_snapshot_in_use = False

    # Reviews and snapshots

    def _complete_start(self) -> _Review:
        """Check the first step. It completes a recovery, so it is reported only afterward."""
        reviewed = self._review()
        self._reviewer.publish_checks()
        self._snapshots.begin_training()
        self._status.report(self.step)
        return reviewed

    def _review(self) -> _Review:
        """Review the state while training waits. The duration leaves out the waits for the device and the operator."""
        self._snapshots.finish_copy()
        self._group.wait_for_device()
        began = self._runtime.clock()
        script_files.current.flush_shared_logs()  # A save or a stop need not follow a barrier.
        with reuse_hashes() as hashes, reuse_lookups() as lookups:
            is_finite = self._reviewer.review(self.client, self.step)
        return _Review(is_finite, self._runtime.clock() - began - self._reviewer.finding_seconds, hashes, lookups)

    @property
    def _can_overlap(self) -> bool:
        """Whether both the copy and the review of the next snapshot can run during the next step."""
        return self._snapshots.can_overlap and self._reviewer.can_defer_check

    def _start_snapshot(self, *, is_for_save: bool = False) -> TakenSnapshot | None:
        """Begin a review and a snapshot that end in the background. See `SnapshotTaker.start_in_background`."""
        self._group.wait_for_device()
        began = self._runtime.clock()
        with reuse_hashes() as hashes, reuse_lookups():
            self._reviewer.find_problems(self.client, self.step)
            start_check = partial(self._reviewer.defer_check, self.client, self.step)
            taken = self._taker.start_in_background(self.client, self.step, began, start_check, is_for_save=is_for_save)
        self._reviewer.repeats.note_snapshot(self.step)
        self._requests &= ~Request.SNAPSHOT
        if taken is None:
            return None
        return replace(taken, hashes=hashes)

    def _take_snapshot(
        self,
        *,
        can_wait: bool = False,
        is_optional: bool = False,
        stop_at: float | None = None,
        reviewed: _Review | None = None,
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
        snapshots = self._snapshots
        if not self.count:  # The source of the restored state stays until a new step has passed its checks.
            return None
        taken = None
        reviewed = reviewed or self._review()
        began = self._runtime.clock() - reviewed.seconds
        with reuse_hashes(reviewed.hashes) as hashes, reuse_lookups(reviewed.lookups):
            if not reviewed.is_finite:
                self._taker.postpone(began)
            elif is_optional and self._should_keep_earlier_state:
                self.request(Request.SNAPSHOT)  # If the scale collapses, the skipped updates must be repeated.
                return None
            elif self._can_take_snapshot:
                self._snapshot_put_off_at = None
                taken = self._taker.take_blocking(self.client, self.step, began, can_wait=can_wait, stop_at=stop_at)
                self._reviewer.repeats.note_snapshot(self.step)
                self.announce()
        # Snapshots have been turned off, and their memory holds no complete one.
        is_memory_unused = bool(snapshots.obstacle) and snapshots.latest is None
        if is_memory_unused:
            snapshots.drop()
        self._requests &= ~Request.SNAPSHOT
        if taken is None:
            return None
        return replace(taken, hashes=hashes)

    @property
    def _should_keep_earlier_state(self) -> bool:
        """Whether `GradScaler` is skipping updates, and a recovery could still return to an earlier state."""
        if not self._reviewer.is_scale_falling:
            return False
        return self._snapshots.latest is not None or self._runtime.checks.has_restored

    # Checkpoints

    def save(self, reason: SaveReason, *, can_finish_later: bool = False) -> None:
        """Take a snapshot, and have the client write a checkpoint.

        Args:
            reason: Why it is written.
            can_finish_later: Whether the snapshot and its review may end during the next step.
        """
        phase = self._runtime.heartbeat.phase
        self._prepare_save()
        self._snapshots.finish_copy()
        self._is_commit_requested = self._is_save_put_off = False
        needs_snapshot = reason is not SaveReason.RESULT  # No step follows the result.
        can_save = self.client.prepare_save(self._saver, reason)
        if can_save and can_finish_later and self._can_save_in_background():
            self._is_snapshot_in_use = False
            self._snapshot_put_off_at = None
            taken = self._start_snapshot(is_for_save=True)
            self._status.check_losses()
            if taken is None:
                self._has_lost_save = lambda: True
            else:
                self._write_checkpoint(reason, taken)
        elif can_save:
            self._is_snapshot_in_use = False
            taken = None
            if needs_snapshot:
                taken = self._take_snapshot()
            self._status.check_losses()
            self._write_checkpoint(reason, taken)
        elif needs_snapshot:
            self._is_snapshot_in_use = self._is_true_on_any_rank(self._saver.is_reading)
            self._take_snapshot()
        # If the job has storage that could not take this checkpoint, an outdated snapshot stays for the next attempt.
        is_save_outstanding = not can_save and self._checkpoints.is_enabled
        if reason is SaveReason.PERIODIC and not is_save_outstanding:
            self._drop_outdated_snapshot()
        self._runtime.heartbeat.enter(phase)

    def _can_save_in_background(self) -> bool:
        """Return whether a checkpoint may depend on a copy that can still be discarded. It follows `finish_copy`."""
        snapshots = self._snapshots
        # An interval in steps promises these very steps, and a synchronous save waits for its commit anyway.
        if self._save_steps or not self._runtime.config.run.checkpoint.asynchronous:
            return False
        if self._has_lost_save():  # A state that fails every such copy must still get its checkpoints.
            return False
        return snapshots.is_enabled and self._can_overlap and not self._taker.has_turns

    def _prepare_save(self) -> None:
        """Make sure that the live state may be saved, or else end the process."""
        self.cancel_stop()  # The next sync point stops again.
        self._advance_test(must_decide=True)

    def _write_checkpoint(self, reason: SaveReason, taken: TakenSnapshot | None) -> None:
        """Have the client write a finite state, from the snapshot of this step if one was taken."""
        if not self._reviewer.is_finite:
            return
        # The save may fail, and it may need the memory. Storing the snapshot needs none.
        if self._has_outdated_snapshot and self._snapshots.store():
            self._snapshots.drop()
        self._has_lost_save = taken.is_discarded if taken is not None else lambda: False
        self.client.save_checkpoint(self._saver, SaveRequest(self.step, reason, taken))
        self._reviewer.repeats.note_checkpoint(self.step)

    @property
    def _has_outdated_snapshot(self) -> bool:
        """Whether a snapshot remains although no more are taken, as when the pod has become short of memory."""
        return bool(self._snapshots.obstacle) and self._snapshots.latest is not None

    def _drop_outdated_snapshot(self) -> None:
        """Drop the last snapshot of a call that takes no more, after a save.

        It goes even if nothing can be written, because an OOM kill would lose the live state as well.
        """
        if self._has_outdated_snapshot:
            self._saver.wait()
            self._snapshots.store()
            self._snapshots.drop()

    @contextmanager
    def save_with_script(self, source: Path) -> Iterator[Draft | None]:
        """Make a checkpoint of what the script saves to `source` inside the block, and then take a snapshot.

        Yields:
            The draft of the checkpoint, for further files. It is None if the state is not finite or no volume is
            usable.
        """
        phase = self._runtime.heartbeat.phase
        self._prepare_save()
        self._is_commit_requested = False
        self._snapshots.finish_copy()
        if self.count:  # The script's save may delete its last intact one.
            self._group.wait_for_device()
            self._reviewer.check_state(self.client, self.step)
            self._status.check_losses()
        if not self._reviewer.is_finite:
            yield None
            return
        with ExitStack() as digests, self._saver.save(self.step, source=source) as draft:
            began = self._runtime.clock()
            yield draft
            is_slow = self._runtime.clock() - began > self._stop_seconds / 2
            self._is_script_save_slow = self._is_true_on_any_rank(is_slow)
            # The snapshot cannot be put off, because the save may have deleted files that the last one refers to.
            if not self._saver.wait_for_reads(is_optional=True):
                self._saver.cancel()
            self._is_snapshot_in_use = False
            if (taken := self._take_snapshot()) is not None:  # The record of the checkpoint describes the same state.
                digests.enter_context(reuse_hashes(taken.hashes))
            self._runtime.heartbeat.enter(Phase.SAVING)
        self._reviewer.repeats.note_checkpoint(self.step)
        self._drop_outdated_snapshot()
        self._runtime.heartbeat.enter(phase)

    # Stops

    def stop(self) -> NoReturn:
        """Take a snapshot, write a checkpoint and end training on all ranks, because one has received SIGTERM.

        Raises:
            TrainingStopped: This rank received it.
            PeerStoppedError: Another rank did.
        """
        if (saved := self._saved_stop) is not None:
            self._end_stop(saved.step, saved.signaled_rank)
        self._advance_test(must_decide=True, must_stop=True)
        self._begin_stop(may_continue=False)
        raise AssertionError("the ranks have gone on")

    def _begin_stop(self, *, may_continue: bool) -> None:
        """Save the state, and end training unless there is time for the steps that will test it."""
        runtime = self._runtime
        self.cancel_stop()
        self._snapshots.finish_copy()
        # Steps that take data from a queue, for example, cannot be made twice.
        may_continue = may_continue and self._test.needs_steps and self._status.can_repeat_steps
        own = [self._group.rank if runtime.stop_requested else 0, not may_continue]
        signaled_rank, must_end = self._group.all_reduce_max(own)
        self._status.report(self.step, is_final=True)
        continues = False
        try:
            began = runtime.clock()
            plan, is_late = self._stop_saver.save(self.step, self._take_stop_snapshot, self._write_stop_checkpoint)
            if not (must_end or is_late or plan.is_too_slow):
                continues = self._has_time_for_steps(plan, runtime.clock() - began)
        finally:
            self._snapshots.memory.abort_transfers()  # No thread may be inside torch when the interpreter exits.
        if not continues:
            self._end_stop(self.step, signaled_rank)
        self._reviewer.repeats.note_checkpoint(self.step)
        self._requests = _NOTHING
        runtime.heartbeat.is_step_held = True  # These steps are a test, and no progress that the stop loses.
        last_count = self.count + SYNC_POINTS_AFTER_STOP
        self._saved_stop = _SavedStop(step=self.step, last_count=last_count, signaled_rank=signaled_rank)

    def _has_time_for_steps(self, plan: StopPlan, save_seconds: float) -> bool:
        has_time = has_time_for_steps(plan.seconds - save_seconds, save_seconds, self._step_seconds)
        with suppress(RuntimeError, WorkerError):  # A rank whose transfer was late has ended.
            return not self._is_true_on_any_rank(not has_time)
        return False

    def _continue_stop(self, saved: _SavedStop, *, script_saves: bool, needs_snapshot: bool, postpones: bool) -> None:
        """Pass a sync point after the state of a stop has been saved."""
        self._reviewer.repeats.read_outcomes(waits=True)
        self.before_barrier()
        # A repetition of this step would find the files that it has written.
        has_written = script_files.current.has_new_saves or bool(self._requests & (Request.SNAPSHOT | Request.SAVE))
        must_save, must_wait = self._group.all_reduce_max([has_written or needs_snapshot, postpones])
        if must_save and not (must_wait and self.count <= saved.last_count):
            self._begin_stop(may_continue=False)
        if not must_save and (script_saves or self.count >= saved.last_count):
            self._end_stop(saved.step, saved.signaled_rank)
        self._runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def cancel_stop(self) -> None:
        """End the steps that follow a stop, because a newer state is saved next. This does not communicate."""
        if self._saved_stop is not None:
            self._saved_stop = None
            self._runtime.heartbeat.is_step_held = False

    def _end_stop(self, step: int, signaled_rank: int) -> NoReturn:
        self._saved_stop = None  # The heartbeat keeps the saved step.
        self.step = step
        if self._group.is_rank_zero:
            logger.info("stopped at step %d after SIGTERM", step)
        if self._runtime.stop_requested:
            raise TrainingStopped
        raise PeerStoppedError(f"rank {signaled_rank} was asked to stop, so the group stopped at step {step}")

    def _take_stop_snapshot(self, plan: StopPlan, deadline: float, transfer_deadline: float) -> TakenSnapshot | None:
        """Take a snapshot if the transfer of the previous one ends in time, and otherwise only review the state."""
        self._is_snapshot_in_use = False  # The stop has cancelled the checkpoint that read it.
        has_time = plan.takes_snapshot and self._snapshots.wait(transfer_deadline - self._runtime.clock())
        if not has_time:
            if self.count:
                self._review()  # The checkpoint needs the comparison of the replicas.
            return None
        if plan.keeps_pods:
            return self._take_snapshot(stop_at=deadline)
        return self._take_snapshot(stop_at=math.inf)  # No pod stays that the snapshot would have to reach in time.

    def _write_stop_checkpoint(self, plan: StopPlan, taken: TakenSnapshot | None) -> None:
        """Write a checkpoint, unless it would take too long and a snapshot can take its place."""
        kept = self._snapshots.latest
        prefers_snapshot = self._snapshots.is_enabled and not plan.writes_checkpoint
        if prefers_snapshot and kept is not None:
            if self._group.is_rank_zero:
                logger.warning("a checkpoint would outlast the grace period, so step %d has only a snapshot", kept.step)
        elif self.client.prepare_save(self._saver, SaveReason.STOP):
            self._write_checkpoint(SaveReason.STOP, taken)
            if self._saver.has_shards:  # No later barrier will commit them.
                self._saver.wait()
