"""`SyncPoints`: decides which actions follow a step, and in which order. `SyncActions` and `Stopper` carry them out.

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

import math
from collections.abc import Callable

from disttrain_contract.stall import Phase
from disttrain_runtime.rank import script_files, training_start
from disttrain_runtime.recovery.client import SaveReason, SessionClient
from disttrain_runtime.recovery.sync.actions import StateReview, SyncActions
from disttrain_runtime.recovery.sync.coordinator import NO_REQUESTS, Request, StepCoordinator
from disttrain_runtime.recovery.sync.stopper import Stopper

FIRST_REVIEWS = (1, 2, 4, 8)
"""The sync points of a process at which it always reviews its state, so that the status names a problem early."""
SLOW_WRITE_SECONDS = 30.0
"""The status says so if a snapshot that is due has waited this long for a checkpoint."""
MAX_FOLLOW_FRACTION = 0.05
"""The fraction of the time that the snapshots after the script's saves may take."""
CALL_LISTENERS: list[Callable[[SyncPoints], None]] = []
"""They are told when a training call begins. Only `disttrain verify` adds one."""


class SyncPoints:
    """The sync points of one training call on one rank. The constructor and most methods are collectives."""

    def __init__(self, actions: SyncActions) -> None:
        self.actions = actions
        self.stopper = Stopper(actions)
        runtime, group = self._runtime, self._group = actions.runtime, actions.group
        self._checkpoints, self._snapshots, self._saver = actions.checkpoints, actions.snapshots, actions.saver
        self._reviewer, self._status, self._test = actions.reviewer, actions.status, actions.test
        self._point, self._requests = actions.point, actions.requests
        self._reports = StepCoordinator(group)
        run = runtime.config.run
        # Pods that were created at different times may have different settings, so those of rank zero apply.
        intervals = [0, 0]
        if group.is_rank_zero:
            intervals = [run.snapshot_every_steps or 0, run.checkpoint.every_steps or 0]
        self._snapshot_steps, self._save_steps = group.all_reduce_max(intervals)
        self._postponed: Request | None = None
        """The fixed requests of the last sync point, if it has postponed them."""
        self._continues_large_state = False
        """Whether earlier processes have made the first reviews, and snapshots in the background repeat them soon."""
        self._synced_at = runtime.clock()
        self._followed_save_at = -math.inf
        """When a save of the script has last caused a request for a snapshot."""
        self._synced_step = 0
        """The step of the previous sync point. A loop may take several steps between two of them."""
        self._first_step = 0

    def begin(self, client: SessionClient, step: int) -> None:
        """Start counting at the restored step. This does not communicate."""
        self._point.client = client
        self._point.step = self._synced_step = self._first_step = step
        training_start.has_stepped = False
        for listener in CALL_LISTENERS:
            listener(self)

    def request_save(self, *, is_snapshot_enough: bool) -> None:
        """Ask for a checkpoint soon, or only for a snapshot if that is enough. A single rank may call this."""
        self._requests.add(Request.SNAPSHOT if is_snapshot_enough and self._snapshots.is_enabled else Request.SAVE)

    # Every sync point

    def run(self, *, script_saves: bool, is_last: bool, needs_snapshot: bool = False, postpones: bool = False) -> None:
        """Pass a sync point, as `TrainingSession.sync` describes."""
        runtime = self._runtime
        self._point.count += 1
        step_seconds = self._point.step_seconds = self._measure_step()
        if (saved := self.stopper.saved) is not None and not is_last:
            self.stopper.advance(saved, script_saves=script_saves, needs_snapshot=needs_snapshot, postpones=postpones)
            return
        self.stopper.cancel()
        if runtime.stop_requested:
            self._requests.barriers.request()
        training_start.has_stepped = True
        self._follow_script_saves()
        is_barrier_requested = self._requests.barriers.advance()
        must_report = self._reports.advance()

        # A snapshot that is needed cannot be put off, so training waits until no checkpoint uses the previous one.
        if needs_snapshot and self._group.all_reduce_max([self._saver.is_reading])[0]:
            self._saver.wait_for_files()
        # A drain could not wait for the end of a slow save of the script, so a snapshot precedes that save.
        needs_snapshot |= script_saves and self.actions.is_script_save_slow

        fixed = self._find_fixed_requests(is_last=is_last, needs_snapshot=needs_snapshot)
        is_barrier_fixed = bool(fixed) or self._has_passed(self._save_steps) or self._postponed is not None
        if is_barrier_requested or is_barrier_fixed or self._test.needs_barrier(self._point.count, self._point.step):
            if self._postponed is not None:
                fixed |= self._postponed
                self._postponed = None
            elif postpones:  # Never twice in a row, or ranks that take turns would never stop.
                self._requests.own |= Request.POSTPONE
            self._run_barrier(fixed, script_saves=script_saves, is_last=is_last, needs_snapshot=needs_snapshot)

        if self.stopper.saved is None:
            self._end_point(step_seconds, must_report=must_report, script_saves=script_saves, is_last=is_last)
        runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def _end_point(self, step_seconds: float, *, must_report: bool, script_saves: bool, is_last: bool) -> None:
        """Report the progress if that is due, and make the requests for the next sync point."""
        self._reviewer.repeats.read_outcomes()
        if self._test.has_news:
            self._requests.barriers.request()
        if must_report:
            self._status.report(self._point.step, waits=False)
            self._poll_snapshots()
        self._synced_step = self._point.step
        self._synced_at = self._runtime.clock()
        if not is_last:
            self._plan_next(self._synced_at + step_seconds, script_saves=script_saves)

    def _poll_snapshots(self) -> None:
        """Make the checks that would cost too much in every step, and so run only as often as the progress reports."""
        if self._requests.snapshot_put_off_at is not None:  # Only a barrier shows whether all files are written.
            self._requests.barriers.request()
        # The next snapshot gives memory back before the pod runs out of it.
        if self._snapshots.is_enabled and self._snapshots.budget.is_short():
            self._requests.add(Request.SNAPSHOT)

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
            self._requests.add(Request.SNAPSHOT)

    def _measure_step(self) -> float:
        """Return the seconds since the previous sync point, or 0 at the first one, which follows the set-up."""
        if self._point.count == 1:
            return 0.0
        seconds = self._runtime.clock() - self._synced_at
        self._snapshots.add_step(seconds)
        return seconds

    def _find_fixed_requests(self, *, is_last: bool, needs_snapshot: bool) -> Request:
        """Return the requests that every rank makes at this sync point without being told."""
        fixed = NO_REQUESTS
        # With a large state, further early reviews would take longer than the steps that the recovery repeats.
        is_early = self._point.count == 1 or (self._point.count in FIRST_REVIEWS and not self._continues_large_state)
        # The step at which the state was damaged before shows whether it is healed.
        has_passed_damage = self._synced_step < self._runtime.config.identity.damaged_step <= self._point.step
        if is_early or is_last or has_passed_damage:
            fixed |= Request.REVIEW
        # A failure while the result is saved would otherwise return to an older snapshot.
        needs_final_snapshot = is_last and self._snapshots.latest is not None
        if needs_snapshot or needs_final_snapshot or self._has_passed(self._snapshot_steps):
            fixed |= Request.SNAPSHOT
        return fixed

    def _has_passed(self, interval: int) -> bool:
        """Return whether the step has reached a multiple of the interval since the last sync point. 0 means never."""
        return bool(interval) and self._point.step // interval > self._synced_step // interval

    def _plan_next(self, at: float, *, script_saves: bool) -> None:
        """Request the actions that are due at the next sync point, which is expected at this reading of the clock."""
        # A loss that is not finite, or an update that GradScaler has skipped, may be the first sign of a fault.
        may_be_damaged = self._reviewer.has_suspect_loss or self._reviewer.is_scale_falling
        if may_be_damaged:
            self._requests.add(Request.REVIEW)
        elif self._reviewer.has_news:
            self._requests.add(Request.NEWS)

        # Each rank writes its shard of a checkpoint in the background, and asks once for the commit when it is done.
        must_request_commit = self._saver.has_shards and not self._requests.is_commit_requested
        if must_request_commit and not self._saver.poll_shards():
            self._requests.is_commit_requested = True
            self._requests.barriers.request()

        if not self._group.is_rank_zero:  # One clock decides on the periodic actions.
            return
        if self._status.progress.is_report_due(self._point.step + 1, at) and not self._status.is_report_pending:
            self._reports.request()
        # The script's save, which follows this sync point, brings both a checkpoint and a snapshot.
        if self._is_save_due() and not script_saves:
            self._requests.barriers.request()
        if self._is_snapshot_due(at) and not script_saves:
            self._requests.add(Request.SNAPSHOT)
        elif not self._snapshots.is_enabled and self._reviewer.is_due(at):  # Otherwise each snapshot has a review.
            self._requests.add(Request.REVIEW)

    def _is_snapshot_due(self, at: float) -> bool:
        """Return whether rank zero should ask for a snapshot at this reading of the clock."""
        if self._requests.snapshot_put_off_at is not None:  # All ranks already ask for it at each barrier.
            return False
        if self._snapshots.needs_retry:  # A copy in the background was discarded.
            return True
        if self._snapshot_steps:  # An interval in steps makes fixed requests.
            return False
        return self._snapshots.is_due(at)

    def _is_save_due(self) -> bool:
        """Return whether rank zero should ask for a checkpoint."""
        has_interval_passed = self._checkpoints.is_due(self._point.step)
        if not self._reviewer.is_finite:
            return False
        # A user who sets an interval in steps gets these very steps, even if training must wait for the volume.
        if has_interval_passed and self._save_steps:
            return True
        is_wanted = has_interval_passed or self._requests.is_save_put_off or self.actions.has_lost_save()
        return is_wanted and not self._saver.is_busy

    # Barriers

    def _reduce_requests(self, fixed: Request) -> tuple[Request, bool]:
        """Return the requests of all ranks, and whether any must stop."""
        own, self._requests.own = fixed | self._requests.own, NO_REQUESTS
        if self._saver.poll_shards():
            own |= Request.UPLOADING
        # A write to a volume that hangs may never end, and must not prevent all further snapshots.
        is_using_snapshot = self._saver.is_reading and not self._checkpoints.writer.is_write_hung()
        if is_using_snapshot:
            own |= Request.READING
        if self._requests.snapshot_put_off_at is not None:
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
        self._point.before_barrier()
        script_files.current.flush_shared_logs()
        agreed, must_stop = self._reduce_requests(fixed)
        self.actions.is_snapshot_in_use = Request.READING in agreed
        if Request.UPLOADING not in agreed:
            self._saver.commit_shards()

        self.actions.advance_test(must_decide=is_last or script_saves or needs_snapshot, must_stop=must_stop)
        reviewed = self._update_status(agreed)
        if self._test.forbids_saves:
            self._requests.own |= agreed & (Request.SNAPSHOT | Request.SAVE)
            return
        needs_review = Request.REVIEW in agreed and reviewed is None

        if Request.POSTPONE in agreed:
            self._postpone(fixed, agreed, needs_review=needs_review)
            return
        if must_stop:
            if not is_last:
                self.stopper.begin(may_continue=not script_saves)
                return
            # Completing is better than stopping. The snapshot keeps the last step if the pod is killed before that.
            fixed |= Request.SNAPSHOT
            agreed |= fixed
            self.actions.cancel_save()
        self._put_off(agreed)

        is_other_save_next = script_saves or is_last  # The script's own save or the result will contain this step.
        can_save = not is_other_save_next and Request.BUSY not in agreed
        if Request.SAVE in agreed and can_save:
            # A copy in the background may be discarded, but an interval in steps promises these very steps.
            self.actions.save(
                SaveReason.PERIODIC, can_finish_later=Request.REVIEW not in agreed and not self._save_steps
            )
        elif Request.SNAPSHOT in agreed and self.actions.can_take_snapshot:
            is_required = is_last or must_stop or needs_snapshot
            self._run_snapshot(fixed, agreed, reviewed, is_optional=not is_required)
        elif needs_review:
            self.actions.review()
        # Snapshots have been turned off, so a checkpoint replaces the last one, whose memory can then be freed.
        if self.actions.has_outdated_snapshot and not is_last:
            self.actions.save(SaveReason.PERIODIC)

    def _update_status(self, agreed: Request) -> StateReview | None:
        """Publish the checks of the first step and return its review, or publish the news of a later step."""
        if self._point.count == 1:
            return self.actions.complete_start()
        has_only_news = Request.NEWS in agreed and Request.REVIEW not in agreed  # A review publishes them itself.
        if has_only_news:
            self._reviewer.publish_news()
        return None

    def _run_snapshot(
        self, fixed: Request, agreed: Request, reviewed: StateReview | None, *, is_optional: bool
    ) -> None:
        """Take the snapshot of a barrier, in the background if possible."""
        if is_optional and self._test.postpones_snapshot(self._point.count):
            self._requests.own |= Request.SNAPSHOT
            if Request.REVIEW in agreed and reviewed is None:
                self.actions.review()
            return
        self._snapshots.finish_copy()
        # A copy in the background may be discarded, and the result of its review comes only after the next step.
        can_finish_later = is_optional and Request.REVIEW not in agreed
        if can_finish_later and self.actions.can_overlap:
            self.actions.start_snapshot()
            return
        # Only the default interval asks again for a snapshot that has waited for its memory.
        can_wait = Request.SNAPSHOT not in fixed and not self._snapshot_steps
        self.actions.take_snapshot(can_wait=can_wait, is_optional=is_optional, reviewed=reviewed)
        if self._point.count <= FIRST_REVIEWS[-1]:
            has_resumed_after_first_reviews = self._first_step >= FIRST_REVIEWS[-1]
            self._continues_large_state = self.actions.can_overlap and has_resumed_after_first_reviews

    def _postpone(self, fixed: Request, agreed: Request, *, needs_review: bool) -> None:
        """Leave the snapshot and the checkpoint to the next sync point. A review saves nothing, so it need not wait."""
        self._postponed = fixed & Request.SNAPSHOT
        self._requests.own |= agreed & (Request.SNAPSHOT | Request.SAVE)
        if needs_review:
            self.actions.review()

    def _put_off(self, agreed: Request) -> None:
        """Remember the requests that must wait for the checkpoint that is being written."""
        now = self._runtime.clock()
        self._requests.is_save_put_off |= Request.SAVE in agreed and Request.BUSY in agreed
        is_snapshot_waiting = Request.SNAPSHOT in agreed and self.actions.is_snapshot_in_use
        if not is_snapshot_waiting:
            self._requests.snapshot_put_off_at = None
        elif self._requests.snapshot_put_off_at is None:
            self._requests.snapshot_put_off_at = now
        elif now - self._requests.snapshot_put_off_at > SLOW_WRITE_SECONDS:
            self._status.add_note(
                f"a snapshot has waited for over {SLOW_WRITE_SECONDS:g} s while a checkpoint was written from the "
                "previous one, so a failure at such a time repeats more steps. Use a faster volume"
            )
