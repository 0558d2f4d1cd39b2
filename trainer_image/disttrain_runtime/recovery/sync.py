"""`SyncPoints`: the actions between two steps, and their order.

At most sync points, a rank only compares counters and reads the clock. The ranks have a barrier at their first ones,
at fixed intervals of steps, and where a `StepCoordinator` has chosen one. There they review their state, take a
snapshot, write a checkpoint and stop, as far as any rank asks for that. A periodic checkpoint follows a snapshot.

A periodic snapshot of a large state is copied and reviewed during the next step. A later review waits for that first.

While a checkpoint is written from the snapshot, the next one is put off. The snapshot of a stop cancels the checkpoint
instead.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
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
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.check import Reviewer
from disttrain_runtime.recovery.client import SaveReason, SaveRequest, SessionClient
from disttrain_runtime.recovery.coordinator import StepCoordinator
from disttrain_runtime.recovery.save import CheckpointSaver, Draft, TakenSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.stop import StopPlan, plan_stop
from disttrain_runtime.serialization.digests import Hashes, reuse_hashes
from disttrain_runtime.system.volume_state import is_volume_hanging

logger = logging.getLogger(__name__)

FIRST_REVIEWS = (1, 2, 4, 8)
"""The sync points of a process at which it always reviews its state, so that the status names a problem early."""
SLOW_WRITE_SECONDS = 30.0
"""The status says so if a snapshot that is due has waited this long for a checkpoint."""
MAX_FOLLOW_FRACTION = 0.05
"""The fraction of the time that the snapshots after the script's saves may take."""
CALL_LISTENERS: list[Callable[[SyncPoints], None]] = []
"""They are told when a training call begins. Only `disttrain verify` adds one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _StopEstimate:
    """One rank's input for the plan of a stop.

    Attributes:
        seconds_left: The time until its pod is killed. See `Heartbeat.read_seconds_left`.
        save_seconds: The expected duration of a checkpoint.
        transfer_seconds: The expected duration of the transfer of a snapshot to the buddy.
        is_reading: Whether it is writing a checkpoint from the snapshot.
        is_saving_best: Whether that checkpoint has the best evaluation so far.
    """

    seconds_left: float | None
    save_seconds: float
    transfer_seconds: float
    is_reading: bool
    is_saving_best: bool
    is_volume_hanging: bool


@dataclass(frozen=True, slots=True)
class _Review:
    """A review at the present sync point, with its duration and the digests that a snapshot can use again."""

    is_finite: bool
    seconds: float
    hashes: Hashes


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
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._checkpoints = checkpoints
        self._snapshots = snapshots
        self._saver = saver
        self._reviewer = reviewer
        self._status = status
        self._barriers = StepCoordinator(group)
        self._reports = StepCoordinator(group)
        run = runtime.config.run
        intervals = [run.snapshot_every_steps or 0, run.checkpoint.every_steps or 0]
        # Pods that were created at different times may have different settings.
        self._snapshot_steps, self._save_steps = group.all_reduce_max(intervals if group.is_rank_zero else [0, 0])
        self._stop_seconds = compute_stop_seconds(run.grace_seconds)
        self._has_volume = checkpoints.is_enabled and not run.checkpoint.is_remote_only
        self._requests = _NOTHING
        self._postponed: Request | None = None
        """The fixed requests of the last sync point, if it has postponed them."""
        self._is_snapshot_lent = self._is_commit_requested = self._is_save_put_off = self._is_script_save_slow = False
        self._snapshot_put_off_at: float | None = None
        self._continues_large_state = False
        """Whether earlier processes have made the first reviews, and snapshots in the background repeat them soon."""
        self._synced_at = runtime.clock()
        self._followed_save_at = -math.inf
        self.step = self.count = self._synced_step = 0

    def begin(self, client: SessionClient, step: int) -> None:
        """Start counting at the restored step. This does not communicate."""
        self.client = client
        self.step = self._synced_step = step
        for listener in CALL_LISTENERS:
            listener(self)

    def find_saved_steps(self) -> tuple[int, int]:
        """Return the step of the snapshot, or of the checkpoint if they are off, and the step of the checkpoint.

        This is for rank zero, and waits only for its commits.
        """
        self._checkpoints.wait()
        self._snapshots.finish_copy()
        checkpoint = self._checkpoints.committed_step or 0
        snapshot = self._snapshots.latest.step if self._snapshots.latest is not None else 0
        return snapshot if self._snapshots.is_enabled else checkpoint, checkpoint

    def discard_snapshot(self) -> None:
        """Drop this rank's parts, as the loss of its pod would. This does not communicate."""
        self._snapshots.finish_copy()
        self._snapshots.close()

    def announce(self, *, is_training: bool = True) -> None:
        """Tell the agent from where a recovery would start. This does not communicate."""
        snapshots = self._snapshots
        has_volume = self._checkpoints.is_enabled
        mode = RecoveryMode.CHECKPOINT if has_volume else RecoveryMode.RESTART
        effect = "returns to the last checkpoint" if has_volume else "starts training over, as there is no volume"
        if snapshots.obstacle:
            self._status.add_note(f"snapshots are off, so a failure {effect}: {snapshots.obstacle}", mode)
        if snapshots.shortage:
            self._status.add_note(
                "each snapshot overwrites the previous one, so losing a pod before the new one is complete "
                f"{effect}. Two generations do not fit: {snapshots.shortage}"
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
        """See `TrainingSession.request_save`."""
        self.request(Request.SNAPSHOT if is_snapshot_enough and self._snapshots.is_enabled else Request.SAVE)

    def request_barrier(self) -> None:
        """Ask for a barrier at one of the next sync points. Any thread may call this."""
        self._barriers.request()

    def run(self, *, script_saves: bool, is_last: bool, needs_snapshot: bool = False, postpones: bool = False) -> None:
        """Pass a sync point. See `TrainingSession.sync`."""
        runtime = self._runtime
        self.count += 1
        step_seconds = self._measure_step()
        if runtime.stop_requested:
            self.request_barrier()
        self._follow_script_saves()
        has_barrier = self._barriers.advance()
        must_report = self._reports.advance()
        fixed = self._plan_review(is_last=is_last)
        if needs_snapshot and self._group.all_reduce_max([self._saver.is_reading])[0]:
            self._saver.wait_for_files()
        needs_snapshot |= script_saves and self._is_script_save_slow  # A drain could not wait for the end of that save.
        if needs_snapshot or self._has_passed(self._snapshot_steps) or (is_last and self._snapshots.latest is not None):
            fixed |= Request.SNAPSHOT
        if has_barrier or fixed or self._has_passed(self._save_steps) or self._postponed is not None:
            if postpones and self._postponed is None:  # Only once, or ranks that take turns would never stop.
                self._requests |= Request.POSTPONE
            fixed, self._postponed = fixed | (self._postponed or _NOTHING), None
            self._run_barrier(fixed, script_saves=script_saves, is_last=is_last, needs_snapshot=needs_snapshot)
        self._reviewer.repeats.read_outcomes()
        if must_report:
            self._status.report(self.step, waits=False)
            if self._snapshot_put_off_at is not None:
                self.request_barrier()
            if self._snapshots.is_memory_short():
                self.request(Request.SNAPSHOT)
        self._synced_step = self.step
        self._synced_at = runtime.clock()
        if not is_last:
            self._plan_next(self._synced_at + step_seconds, script_saves=script_saves)
        runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def _follow_script_saves(self) -> None:
        """Ask for a snapshot after a step that has saved, because a repetition would find that step's files."""
        if not script_files.current.has_new_saves or (report := self._snapshots.describe()) is None:
            return
        now = self._runtime.clock()
        if self._snapshots.is_enabled and (now - self._followed_save_at) * MAX_FOLLOW_FRACTION >= report.pause_seconds:
            self._followed_save_at = now
            self.request(Request.SNAPSHOT)

    def _measure_step(self) -> float:
        """Return the seconds since the previous sync point, or 0 at the first one, which follows the set-up."""
        if self.count == 1:
            return 0.0
        seconds = self._runtime.clock() - self._synced_at
        self._snapshots.add_step(seconds)
        return seconds

    def _plan_review(self, *, is_last: bool) -> Request:
        # The step at which the state was damaged before shows whether it is healed.
        has_passed_damage = self._synced_step < self._runtime.config.identity.damaged_step <= self.step
        # With a large state, they would take longer than the steps that the recovery repeats.
        is_early = self.count == 1 or (self.count in FIRST_REVIEWS and not self._continues_large_state)
        return Request.REVIEW if is_early or is_last or has_passed_damage else _NOTHING

    def _has_passed(self, interval: int) -> bool:
        return bool(interval) and self.step // interval > self._synced_step // interval

    def _plan_next(self, at: float, *, script_saves: bool) -> None:
        """Request the actions that are due at the next sync point, which is expected at this reading of the clock."""
        if self._reviewer.has_suspect_loss or self._reviewer.is_scale_falling:
            self.request(Request.REVIEW)
        elif self._reviewer.has_news:
            self.request(Request.NEWS)
        if self._saver.has_shards and not self._is_commit_requested and not self._saver.poll_shards():
            self._is_commit_requested = True
            self.request_barrier()
        if not self._group.is_rank_zero:
            return
        if self._status.progress.is_report_due(self.step + 1, at):
            self._reports.request()
        if self._is_save_due() and not script_saves:
            self.request_barrier()
        if self._is_snapshot_due(at) and not script_saves:
            self.request(Request.SNAPSHOT)
        elif not self._snapshots.is_enabled and self._reviewer.is_due(at):
            self.request(Request.REVIEW)

    def _is_snapshot_due(self, at: float) -> bool:
        is_due = self._snapshots.needs_retry or (not self._snapshot_steps and self._snapshots.is_due(at))
        return is_due and self._snapshot_put_off_at is None

    def _is_save_due(self) -> bool:
        is_due = self._checkpoints.is_due(self.step)
        if not self._reviewer.is_finite:
            return False
        return (is_due and bool(self._save_steps)) or ((is_due or self._is_save_put_off) and not self._saver.is_busy)

    def _reduce_requests(self, own: Request) -> tuple[Request, bool]:
        """Return the requests of all ranks, and whether any must stop."""
        own, self._requests = own | self._requests, _NOTHING
        if self._saver.poll_shards():
            own |= Request.UPLOADING
        if self._saver.is_reading and not self._checkpoints.is_write_hung():
            own |= Request.READING
        if self._snapshot_put_off_at is not None:
            own |= Request.SNAPSHOT
        if self._group.is_rank_zero and self._is_save_due():
            own |= Request.SAVE
        elif self._group.is_rank_zero and self._saver.is_busy:
            own |= Request.BUSY
        if self._group.is_rank_zero and self._is_snapshot_due(self._runtime.clock()):
            own |= Request.SNAPSHOT
        must_stop, *bits = self._group.all_reduce_max([self._runtime.stop_requested, *(own & bit for bit in Request)])
        return Request(sum(bits)), bool(must_stop)

    def _run_barrier(self, fixed: Request, *, script_saves: bool, is_last: bool, needs_snapshot: bool) -> None:
        self._runtime.heartbeat.enter(Phase.COORDINATING)
        agreed, must_stop = self._reduce_requests(fixed)
        self._is_snapshot_lent = Request.READING in agreed
        if Request.UPLOADING not in agreed:
            self._saver.commit_shards()
        reviewed = self._complete_start() if self.count == 1 else None
        if Request.NEWS in agreed and Request.REVIEW not in agreed and self.count > 1:
            self._reviewer.publish_news()
        if Request.POSTPONE in agreed:
            self._postpone(fixed, agreed)
            return
        if must_stop and not is_last:  # Completing is better than stopping.
            self.stop()
        if must_stop:
            fixed |= Request.SNAPSHOT
            agreed |= fixed
            self._cancel_save()
        self._put_off(agreed)
        if Request.SAVE in agreed and not (script_saves or is_last or Request.BUSY in agreed):
            self.save(SaveReason.PERIODIC)
        elif Request.SNAPSHOT in agreed and self._snapshots.is_enabled and not self._is_snapshot_lent:
            self._run_snapshot(fixed, agreed, reviewed, is_optional=not (is_last or must_stop or needs_snapshot))
        elif Request.REVIEW in agreed and self.count > 1:
            self._review()
        if self._has_outdated_snapshot and not is_last:
            self.save(SaveReason.PERIODIC)

    def _run_snapshot(self, fixed: Request, agreed: Request, reviewed: _Review | None, *, is_optional: bool) -> None:
        self._snapshots.finish_copy()
        if is_optional and Request.REVIEW not in agreed and self._can_overlap:
            self._start_snapshot()
            return
        # Only the default interval asks again for a snapshot that has waited for its memory.
        can_wait = Request.SNAPSHOT not in fixed and not self._snapshot_steps
        self._take_snapshot(can_wait=can_wait, is_optional=is_optional, reviewed=reviewed)
        if self.count == 1:
            self._continues_large_state = self._can_overlap and self._synced_step >= FIRST_REVIEWS[-1]

    def _postpone(self, fixed: Request, agreed: Request) -> None:
        self._postponed = fixed & Request.SNAPSHOT
        self._requests |= agreed & (Request.SNAPSHOT | Request.SAVE)
        if Request.REVIEW in agreed and self.count > 1:
            self._review()

    def _put_off(self, agreed: Request) -> None:
        """Remember the requests that must wait for the checkpoint that is being written."""
        now = self._runtime.clock()
        self._is_save_put_off |= Request.SAVE in agreed and Request.BUSY in agreed
        if not (Request.SNAPSHOT in agreed and self._is_snapshot_lent):
            self._snapshot_put_off_at = None
        elif self._snapshot_put_off_at is None:
            self._snapshot_put_off_at = now
        elif now - self._snapshot_put_off_at > SLOW_WRITE_SECONDS:
            self._status.add_note(
                f"a snapshot has waited for over {SLOW_WRITE_SECONDS:g} s while a checkpoint was written from the "
                "previous one, so a failure at such a time repeats more steps. Use a faster volume"
            )

    def _cancel_save(self) -> None:
        self._saver.cancel()
        self._is_snapshot_lent = False

    def _complete_start(self) -> _Review:
        """Check the first step. It completes a recovery, so it is reported only afterward."""
        reviewed = self._review()
        self._reviewer.publish_checks()
        self._snapshots.begin_training()
        self._status.report(self.step)
        return reviewed

    def _review(self) -> _Review:
        self._snapshots.finish_copy()
        self._group.wait_for_device()
        began = self._runtime.clock()
        with reuse_hashes() as hashes:
            is_finite = self._reviewer.review(self.client, self.step)
        return _Review(is_finite, self._runtime.clock() - began - self._reviewer.finding_seconds, hashes)

    @property
    def _can_overlap(self) -> bool:
        return self._snapshots.can_overlap and self._reviewer.can_defer_check

    def _start_snapshot(self) -> None:
        """Begin a review and a snapshot that end in the background."""
        self._group.wait_for_device()
        began = self._runtime.clock()
        with reuse_hashes():
            self._reviewer.find_problems(self.client, self.step)
            start_check = partial(self._reviewer.defer_check, self.client, self.step)
            self._snapshots.start(self.client, self.step, began, start_check)
        self._reviewer.repeats.note_snapshot(self.step)
        self._requests &= ~Request.SNAPSHOT

    def _take_snapshot(
        self,
        *,
        can_wait: bool = False,
        is_optional: bool = False,
        stop_at: float | None = None,
        reviewed: _Review | None = None,
    ) -> TakenSnapshot | None:
        """Review the state unless it is `reviewed` and unchanged, and copy it unless it may be wrong."""
        snapshots = self._snapshots
        if not self.count:  # The source of the restored state stays until a new step has passed its checks.
            return None
        taken = None
        reviewed = reviewed or self._review()
        began = self._runtime.clock() - reviewed.seconds
        with reuse_hashes(reviewed.hashes) as hashes:
            if not reviewed.is_finite:
                snapshots.postpone(began)
            elif is_optional and self._reviewer.is_scale_falling and self._has_earlier_state:
                self.request(Request.SNAPSHOT)  # If the scale collapses, the skipped updates must be repeated.
                return None
            elif snapshots.is_enabled and not self._is_snapshot_lent:
                self._snapshot_put_off_at = None
                taken = snapshots.take(self.client, self.step, began, can_wait=can_wait, stop_at=stop_at)
                self._reviewer.repeats.note_snapshot(self.step)
                self.announce()
        if snapshots.obstacle and snapshots.latest is None:
            snapshots.drop()
        self._requests &= ~Request.SNAPSHOT
        return replace(taken, hashes=hashes) if taken else None

    @property
    def _has_earlier_state(self) -> bool:
        return self._snapshots.latest is not None or self._runtime.checks.has_restored

    def save(self, reason: SaveReason) -> None:
        """Take a snapshot, and have the client write a checkpoint."""
        phase = self._runtime.heartbeat.phase
        self._snapshots.finish_copy()
        self._is_commit_requested = self._is_save_put_off = False
        if can_save := self.client.prepare_save(self._saver, reason):
            self._is_snapshot_lent = False
            taken = self._take_snapshot() if reason is not SaveReason.RESULT else None
            self._status.check_losses()
            self._write_checkpoint(reason, taken)
        elif reason is not SaveReason.RESULT:
            self._is_snapshot_lent = bool(self._group.all_reduce_max([self._saver.is_reading])[0])
            self._take_snapshot()
        if reason is SaveReason.PERIODIC and (can_save or not self._checkpoints.is_enabled):
            self._drop_outdated_snapshot()
        self._runtime.heartbeat.enter(phase)

    def _write_checkpoint(self, reason: SaveReason, taken: TakenSnapshot | None) -> None:
        if not self._reviewer.is_finite:
            return
        # The save may fail, and it may need the memory. Storing the snapshot needs none.
        if self._has_outdated_snapshot and self._snapshots.store():
            self._snapshots.drop()
        self.client.save_checkpoint(self._saver, SaveRequest(self.step, reason, taken))
        self._reviewer.repeats.note_checkpoint(self.step)

    @property
    def _has_outdated_snapshot(self) -> bool:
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
        """See `TrainingSession.save_with_script`."""
        phase = self._runtime.heartbeat.phase
        self._is_commit_requested = False
        self._snapshots.finish_copy()
        if self.count:  # The script's save may delete its last intact one.
            self._group.wait_for_device()
            self._reviewer.check_state(self.client, self.step)
            self._status.check_losses()
        if not self._reviewer.is_finite:
            yield None
            return
        with self._saver.save(self.step, source=source) as draft:
            began = self._runtime.clock()
            yield draft
            is_slow = self._runtime.clock() - began > self._stop_seconds / 2
            self._is_script_save_slow = bool(self._group.all_reduce_max([is_slow])[0])
            self._take_snapshot()
            self._runtime.heartbeat.enter(Phase.SAVING)
        self._reviewer.repeats.note_checkpoint(self.step)
        self._drop_outdated_snapshot()
        self._runtime.heartbeat.enter(phase)

    def stop(self) -> NoReturn:
        """See `TrainingSession.stop`."""
        runtime = self._runtime
        self._snapshots.finish_copy()
        rank = self._group.all_reduce_max([self._group.rank if runtime.stop_requested else 0])[0]
        self._status.report(self.step, is_final=True)
        try:
            self._save_for_stop()
        finally:
            self._snapshots.abort_transfers()  # Their threads must not be inside torch when the interpreter exits.
        if self._group.is_rank_zero:
            logger.info("stopped at step %d after SIGTERM", self.step)
        if runtime.stop_requested:
            raise TrainingStopped
        raise PeerStoppedError(f"rank {rank} was asked to stop, so the group stopped at step {self.step}")

    def _plan_stop(self) -> tuple[StopPlan, bool]:
        """Return the plan, and whether a checkpoint that is being written from the snapshot is worth a wait."""
        group, saver, checkpoints = self._group, self._saver, self._checkpoints
        checkpoints.poll()
        own = _StopEstimate(
            seconds_left=self._runtime.heartbeat.read_seconds_left(),
            save_seconds=max(checkpoints.save_seconds, saver.write_seconds),
            transfer_seconds=self._snapshots.read_transfer_seconds(),
            is_reading=saver.is_reading,
            is_saving_best=checkpoints.is_saving_best,
            is_volume_hanging=is_volume_hanging(),
        )
        ranks = group.all_gather(own)
        seconds_left = [rank.seconds_left for rank in ranks[:: group.local_world_size]]
        save_seconds = max(rank.save_seconds for rank in ranks)
        transfer_seconds = max(rank.transfer_seconds for rank in ranks)
        plan = plan_stop(seconds_left, save_seconds, transfer_seconds, has_volume=self._has_volume)
        # A blocked checkpoint would keep the ranks of the other pods from restarting.
        if plan.is_drain and any(rank.is_volume_hanging for rank in ranks):
            return plan_stop(seconds_left, math.inf, transfer_seconds, has_volume=self._has_volume), False
        is_needed = any(rank.is_saving_best for rank in ranks) or (plan.is_too_slow and not plan.is_drain)
        return plan, is_needed and any(rank.is_reading for rank in ranks)

    def _save_for_stop(self) -> None:
        """Hand a new snapshot over and write a checkpoint, so that neither a slow link nor the volume delays both."""
        runtime, snapshots = self._runtime, self._snapshots
        plan, waits = self._plan_stop()
        began = runtime.clock()
        deadline, transfer_deadline = began + plan.seconds, began + plan.transfer_seconds
        if waits:
            self._saver.wait(min(plan.seconds, self._stop_seconds) / 2)
        self._cancel_save()
        taken = timer = None
        if plan.takes_snapshot and snapshots.wait(transfer_deadline - runtime.clock()):
            taken = self._take_snapshot(stop_at=deadline if plan.keeps_pods else math.inf)
        elif self.count:
            self._review()  # The checkpoint needs the comparison of the replicas.
        if plan.is_drain and snapshots.is_enabled and snapshots.latest is not None:
            snapshots.wait(transfer_deadline - runtime.clock())
            timer = runtime.exit_after(deadline - runtime.clock())
        self._write_stop_checkpoint(plan, taken)
        is_late = False  # A rank whose wait fails has missed a collective, and must not join another one.
        with suppress(RuntimeError, WorkerError):  # The volume gets this step too.
            is_late = not snapshots.wait(transfer_deadline - runtime.clock()) or taken is None
        runtime.heartbeat.enter(Phase.SAVING)
        self._checkpoints.finish(is_result=False)
        if plan.keeps_pods and snapshots.latest is not None and is_late:
            with suppress(RuntimeError, WorkerError):
                self._finish_late_handover(plan, deadline)
        if timer is not None:
            timer.cancel()  # The script's own handler runs next.

    def _write_stop_checkpoint(self, plan: StopPlan, taken: TakenSnapshot | None) -> None:
        if self._snapshots.is_enabled and (kept := self._snapshots.latest) is not None and not plan.writes_checkpoint:
            if self._group.is_rank_zero:
                logger.warning("a checkpoint would outlast the grace period, so step %d has only a snapshot", kept.step)
        elif self.client.prepare_save(self._saver, SaveReason.STOP):
            self._write_checkpoint(SaveReason.STOP, taken)
            if self._saver.has_shards:
                self._saver.wait()

    def _finish_late_handover(self, plan: StopPlan, deadline: float) -> None:
        """Let the checkpoint of this step replace the last complete snapshot, or else give the transfer more time."""
        # Without a volume, a committed checkpoint may exist only in the pod that terminates.
        is_saved = self._has_volume and self._checkpoints.committed_step == self.step
        if self._group.all_reduce_max([self._group.is_rank_zero and is_saved])[0]:
            self._snapshots.abort_transfers()
            self._snapshots.give_up_before(self.step)
        elif plan.is_drain or not self._has_volume:  # Otherwise the agents need the time to store their parts.
            self._snapshots.wait(deadline - self._runtime.clock())
