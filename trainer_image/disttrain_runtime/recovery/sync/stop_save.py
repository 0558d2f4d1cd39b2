"""`StopSaver`: divides the time of a stop between the snapshot, its transfer and the checkpoint, as `stop` plans it."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from disttrain_contract.env import compute_stop_seconds
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import WorkerError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.saving.save import CheckpointSaver, TakenSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.sync.stop import StopPlan, plan_stop
from disttrain_runtime.system.volume_state import is_volume_hanging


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


class StopSaver:
    """Saves the state of one training call after SIGTERM. `save` is a collective."""

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        checkpoints: CheckpointManager,
        snapshots: Snapshots,
        saver: CheckpointSaver,
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._checkpoints = checkpoints
        self._snapshots = snapshots
        self._saver = saver
        run = runtime.config.run
        self._stop_seconds = compute_stop_seconds(run.grace_seconds)
        self._has_volume = checkpoints.is_enabled and run.checkpoint.directory_outlives_pod

    def save(
        self,
        step: int,
        take_snapshot: Callable[[StopPlan, float, float], TakenSnapshot | None],
        write_checkpoint: Callable[[StopPlan, TakenSnapshot | None], None],
    ) -> tuple[StopPlan, bool]:
        """Hand a new snapshot over and write a checkpoint, so that neither a slow link nor the volume delays both.

        Args:
            step: The number of completed steps.
            take_snapshot: Gets the plan, the deadline of the stop and that of the transfer.
            write_checkpoint: Gets the plan and the result of `take_snapshot`.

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
        taken = take_snapshot(plan, deadline, transfer_deadline)

        # In a drain, the next ranks start from the snapshot in the pods that stay. Its transfer therefore comes first,
        # and a timer ends these ranks if the checkpoint outlasts the pod that leaves.
        timer = None
        resumes_from_memory = plan.is_drain and snapshots.is_enabled and snapshots.latest is not None
        if resumes_from_memory:
            snapshots.wait(transfer_deadline - runtime.clock())
            timer = runtime.exit_after(deadline - runtime.clock())
        write_checkpoint(plan, taken)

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
                self._finish_late_handover(step, plan, deadline)
        if timer is not None:
            timer.cancel()  # The script's own handler runs next.
        return plan, is_late and snapshots.is_enabled

    def _plan_stop(self) -> tuple[StopPlan, bool]:
        """Return the plan, and whether a checkpoint that is being written from the snapshot is worth a wait."""
        group, saver, checkpoints = self._group, self._saver, self._checkpoints
        checkpoints.poll()
        own = _StopEstimate(
            seconds_left=self._runtime.heartbeat.read_seconds_left(),
            save_seconds=max(checkpoints.save_seconds, saver.write_seconds),
            transfer_seconds=self._snapshots.schedule.read_transfer_seconds(),
            is_reading=saver.is_reading,
            is_saving_best=checkpoints.is_saving_best,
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

    def _finish_late_handover(self, step: int, plan: StopPlan, deadline: float) -> None:
        """Let the checkpoint of this step replace the last complete snapshot, or else give the transfer more time."""
        # Without a volume, a committed checkpoint may exist only in the pod that terminates.
        is_saved = self._has_volume and self._checkpoints.committed_step == step
        # In other stops, the agents need the remaining time to store their parts on the volume.
        depends_on_transfer = plan.is_drain or not self._has_volume
        if self._group.all_reduce_max([self._group.is_rank_zero and is_saved])[0]:
            self._snapshots.memory.abort_transfers()
            self._snapshots.give_up_before(step)
        elif depends_on_transfer:
            self._snapshots.wait(deadline - self._runtime.clock())
