"""`Stopper`: saves the state after SIGTERM in the time that `stop` plans, and ends the training of all ranks."""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import dataclass
from typing import NoReturn

from disttrain_contract.env import compute_stop_seconds
from disttrain_contract.stall import Phase
from disttrain_runtime.errors import PeerStoppedError, TrainingStopped, WorkerError
from disttrain_runtime.rank import script_files
from disttrain_runtime.recovery.client import SaveReason
from disttrain_runtime.recovery.saving.save import TakenSnapshot
from disttrain_runtime.recovery.sync.actions import SyncActions
from disttrain_runtime.recovery.sync.coordinator import NO_REQUESTS, Request
from disttrain_runtime.recovery.sync.stop import SYNC_POINTS_AFTER_STOP, StopPlan, has_time_for_steps, plan_stop
from disttrain_runtime.system.volume_state import is_volume_hanging

logger = logging.getLogger(__name__)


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


@dataclass(frozen=True, slots=True, kw_only=True)
class _StopEstimate:
    """One rank's input for the plan of a stop.

    Attributes:
        seconds_left: The time until its pod is killed, or None if the pod stays.
        save_seconds: The expected duration of a checkpoint.
        transfer_seconds: The expected duration of the transfer of a snapshot to the buddy.
        is_reading: Whether it is writing a checkpoint from the snapshot.
        is_saving_best: Whether that checkpoint has the best evaluation so far.
        is_volume_hanging: Whether the volume has stopped answering its pod.
    """

    seconds_left: float | None
    save_seconds: float
    transfer_seconds: float
    is_reading: bool
    is_saving_best: bool
    is_volume_hanging: bool


class Stopper:
    """The stop of one training call on one rank. All methods but `cancel` are collectives.

    Attributes:
        saved: The stop that is under way, once its state has been saved.
    """

    def __init__(self, actions: SyncActions) -> None:
        self._actions = actions
        self._runtime, self._group, self._point = actions.runtime, actions.group, actions.point
        self._checkpoints, self._snapshots, self._saver = actions.checkpoints, actions.snapshots, actions.saver
        run = actions.runtime.config.run
        self._stop_seconds = compute_stop_seconds(run.grace_seconds)
        self._has_volume = actions.checkpoints.is_enabled and run.checkpoint.directory_outlives_pod
        self.saved: _SavedStop | None = None

    def stop(self) -> NoReturn:
        """Take a snapshot, write a checkpoint and end training on all ranks, because one has received SIGTERM.

        Raises:
            TrainingStopped: This rank received it.
            PeerStoppedError: Another rank did.
        """
        if (saved := self.saved) is not None:
            self._end(saved.step, saved.signaled_rank)
        self._actions.advance_test(must_decide=True, must_stop=True)
        self.begin(may_continue=False)
        raise AssertionError("the ranks have gone on")

    def begin(self, *, may_continue: bool) -> None:
        """Save the state, and end training unless there is time for the steps that will test it."""
        runtime = self._runtime
        self.cancel()
        self._snapshots.finish_copy()
        # Steps that take data from a queue, for example, cannot be made twice.
        may_continue = may_continue and self._actions.test.needs_steps and self._actions.status.can_repeat_steps
        own = [self._group.rank if runtime.stop_requested else 0, not may_continue]
        signaled_rank, must_end = self._group.all_reduce_max(own)
        self._actions.status.report(self._point.step, is_final=True)
        continues = False
        try:
            began = runtime.clock()
            plan, is_late = self._save()
            if not (must_end or is_late or plan.is_too_slow):
                continues = self._has_time_for_steps(plan, runtime.clock() - began)
        finally:
            self._snapshots.memory.abort_transfers()  # No thread may be inside torch when the interpreter exits.
        if not continues:
            self._end(self._point.step, signaled_rank)
        self._actions.reviewer.repeats.note_checkpoint(self._point.step)
        self._actions.requests.own = NO_REQUESTS
        runtime.heartbeat.is_step_held = True  # These steps are a test, and no progress that the stop loses.
        last_count = self._point.count + SYNC_POINTS_AFTER_STOP
        self.saved = _SavedStop(step=self._point.step, last_count=last_count, signaled_rank=signaled_rank)

    def _has_time_for_steps(self, plan: StopPlan, save_seconds: float) -> bool:
        has_time = has_time_for_steps(plan.seconds - save_seconds, save_seconds, self._point.step_seconds)
        with suppress(RuntimeError, WorkerError):  # A rank whose transfer was late has ended.
            return not self._group.all_reduce_max([not has_time])[0]
        return False

    def advance(self, saved: _SavedStop, *, script_saves: bool, needs_snapshot: bool, postpones: bool) -> None:
        """Pass a sync point after the state of a stop has been saved."""
        self._actions.reviewer.repeats.read_outcomes(waits=True)
        self._point.before_barrier()
        # A repetition of this step would find the files that it has written.
        requests = self._actions.requests.own
        has_written = script_files.current.has_new_saves or bool(requests & (Request.SNAPSHOT | Request.SAVE))
        must_save, must_wait = self._group.all_reduce_max([has_written or needs_snapshot, postpones])
        if must_save and not (must_wait and self._point.count <= saved.last_count):
            self.begin(may_continue=False)
        if not must_save and (script_saves or self._point.count >= saved.last_count):
            self._end(saved.step, saved.signaled_rank)
        self._runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def cancel(self) -> None:
        """End the steps that follow a stop, because a newer state is saved next. This does not communicate."""
        if self.saved is not None:
            self.saved = None
            self._runtime.heartbeat.is_step_held = False

    def _end(self, step: int, signaled_rank: int) -> NoReturn:
        self.saved = None  # The heartbeat keeps the saved step.
        self._point.step = step
        if self._group.is_rank_zero:
            logger.info("stopped at step %d after SIGTERM", step)
        if self._runtime.stop_requested:
            raise TrainingStopped
        raise PeerStoppedError(f"rank {signaled_rank} was asked to stop, so the group stopped at step {step}")

    def _save(self) -> tuple[StopPlan, bool]:
        """Hand a new snapshot over and write a checkpoint, so that neither a slow link nor the volume delays both.

        Returns:
            The plan, and whether this rank's transfer was late, so that it may have missed a collective.
        """
        runtime, snapshots = self._runtime, self._snapshots
        plan, waits_for_checkpoint = self._plan_stop()
        began = runtime.clock()
        deadline, transfer_deadline = began + plan.seconds, began + plan.transfer_seconds
        if waits_for_checkpoint:
            self._saver.wait(min(plan.seconds, self._stop_seconds) / 2)
        self._saver.cancel()
        taken = self._take_stop_snapshot(plan, deadline, transfer_deadline)

        # In a drain, the next ranks start from the snapshot in the pods that stay. Its transfer therefore comes first,
        # and a timer ends these ranks if the checkpoint outlasts the pod that leaves.
        timer = None
        resumes_from_memory = plan.is_drain and snapshots.is_enabled and snapshots.latest is not None
        if resumes_from_memory:
            snapshots.wait(transfer_deadline - runtime.clock())
            timer = runtime.exit_after(deadline - runtime.clock())
        self._write_stop_checkpoint(plan, taken)

        is_late = False  # A rank whose wait fails has missed a collective, and must not join another one.
        with suppress(RuntimeError, WorkerError):  # The volume gets this step too.
            has_transfer_ended = snapshots.wait(transfer_deadline - runtime.clock())
            is_late = not has_transfer_ended or taken is None
        runtime.heartbeat.enter(Phase.SAVING)
        self._checkpoints.finish(is_result=False)
        # After a slow transfer, the pods that stay would offer the next ranks a snapshot of an earlier step.
        keeps_older_snapshot = plan.keeps_pods and snapshots.latest is not None and is_late
        if keeps_older_snapshot:
            with suppress(RuntimeError, WorkerError):
                self._finish_late_handover(self._point.step, plan, deadline)
        if timer is not None:
            timer.cancel()  # The script's own handler runs next.
        return plan, is_late and snapshots.is_enabled

    def _plan_stop(self) -> tuple[StopPlan, bool]:
        """Return the plan, and whether a checkpoint that is being written from the snapshot is worth a wait."""
        group, saver, checkpoints = self._group, self._saver, self._checkpoints
        checkpoints.committer.poll()
        own = _StopEstimate(
            seconds_left=self._runtime.heartbeat.read_seconds_left(),
            save_seconds=max(checkpoints.committer.save_seconds, saver.write_seconds),
            transfer_seconds=self._snapshots.schedule.read_transfer_seconds(),
            is_reading=saver.is_reading,
            is_saving_best=checkpoints.steps.is_saving_best,
            is_volume_hanging=is_volume_hanging(),
        )
        ranks = group.all_gather(own)
        seconds_left = [rank.seconds_left for rank in ranks[:: group.local_world_size]]  # One for each pod.
        save_seconds = max(rank.save_seconds for rank in ranks)
        transfer_seconds = max(rank.transfer_seconds for rank in ranks)
        plan = plan_stop(seconds_left, save_seconds, transfer_seconds, has_volume=self._has_volume)
        # A blocked checkpoint would keep the ranks of the other pods from restarting.
        if plan.is_drain and any(rank.is_volume_hanging for rank in ranks):
            return plan_stop(seconds_left, math.inf, transfer_seconds, has_volume=self._has_volume), False
        # No later checkpoint would have the weights of the best evaluation.
        is_best = any(rank.is_saving_best for rank in ranks)
        # The time is too short for a new checkpoint, and no other pods keep the whole snapshot, as in a suspension.
        is_last_possible = plan.is_too_slow and not plan.is_drain
        is_needed = is_best or is_last_possible
        return plan, is_needed and any(rank.is_reading for rank in ranks)

    def _take_stop_snapshot(self, plan: StopPlan, deadline: float, transfer_deadline: float) -> TakenSnapshot | None:
        """Take a snapshot if the transfer of the previous one ends in time, and otherwise only review the state."""
        self._actions.is_snapshot_in_use = False  # The stop has cancelled the checkpoint that read it.
        has_time = plan.takes_snapshot and self._snapshots.wait(transfer_deadline - self._runtime.clock())
        if not has_time:
            if self._point.count:
                self._actions.review()  # The checkpoint needs the comparison of the replicas.
            return None
        if plan.keeps_pods:
            return self._actions.take_snapshot(stop_at=deadline)
        return self._actions.take_snapshot(stop_at=math.inf)  # No pod stays that it would have to reach in time.

    def _write_stop_checkpoint(self, plan: StopPlan, taken: TakenSnapshot | None) -> None:
        """Write a checkpoint, unless it would take too long and a snapshot can take its place."""
        kept = self._snapshots.latest
        prefers_snapshot = self._snapshots.is_enabled and not plan.writes_checkpoint
        if prefers_snapshot and kept is not None:
            if self._group.is_rank_zero:
                logger.warning("a checkpoint would outlast the grace period, so step %d has only a snapshot", kept.step)
        elif self._point.client.prepare_save(self._saver, SaveReason.STOP):
            self._actions.write_checkpoint(SaveReason.STOP, taken)
            if self._saver.has_shards:  # No later barrier will commit them.
                self._saver.wait()

    def _finish_late_handover(self, step: int, plan: StopPlan, deadline: float) -> None:
        """Let the checkpoint of this step replace the last complete snapshot, or else give the transfer more time."""
        # Without a volume, a committed checkpoint may exist only in the pod that terminates.
        is_saved = self._has_volume and self._checkpoints.committer.committed_step == step
        # In other stops, the agents need the remaining time to store their parts on the volume.
        depends_on_transfer = plan.is_drain or not self._has_volume
        if self._group.all_reduce_max([self._group.is_rank_zero and is_saved])[0]:
            self._snapshots.memory.abort_transfers()
            self._snapshots.give_up_before(step)
        elif depends_on_transfer:
            self._snapshots.wait(deadline - self._runtime.clock())
