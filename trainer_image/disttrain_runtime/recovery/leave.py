"""Leave: after the failure of its group, a `Survivor` puts its last completed step where the next processes find it.

That is the memory of its agent. If the state does not fit there, if the pod must stop, or if the operator has given up
on that memory, the survivor writes a checkpoint instead. Then its process ends.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace

from disttrain_contract.messages import RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import is_group_aborted
from disttrain_runtime.errors import (
    FencedError,
    PeerStoppedError,
    RecoveryError,
    TrainingStopped,
    WorkerError,
    is_device_failure,
    is_device_lost,
    is_peer_failure,
)
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.check import Protection
from disttrain_runtime.recovery.client import SessionClient, SyncPoint, TrainingCall
from disttrain_runtime.recovery.keep import StepProtocol
from disttrain_runtime.recovery.memory.copies import MemoryCopies
from disttrain_runtime.recovery.save import CheckpointSaver

logger = logging.getLogger(__name__)

COMMIT_SECONDS = 0.5
"""How long a restart waits for a checkpoint that is being committed. The next group saves again if it is given up."""
BEST_COMMIT_SECONDS = 30.0
"""The same for the step with the best evaluation, which the next group can no longer save."""


class Survivor:
    """What one rank does when an error ends its training call."""

    def __init__(
        self,
        runtime: RankRuntime,
        call: TrainingCall,
        client: SessionClient,
        checkpoints: CheckpointManager,
        steps: StepProtocol,
        copies: MemoryCopies,
        saver: CheckpointSaver,
        protection: Protection,
    ) -> None:
        self._runtime = runtime
        self._call = call
        self._client = client
        self._checkpoints = checkpoints
        self._steps = steps
        self._copies = copies
        self._saver = saver
        self._protection = protection

    def handle_failure(self, error: BaseException) -> None:
        """Leave the state if it is still of use, and exit. Return if the script should see the error."""
        runtime = self._runtime
        if isinstance(error, Exception) and self._is_survivor(error):
            try:
                self._leave_state(error)
            except RecoveryError as lost:
                runtime.report_failure(lost, self._steps.step)
                raise
            if not runtime.stop_requested:  # The agent would take the exit for a failure of the script.
                runtime.report_failure(error, self._steps.step)
            raise TrainingStopped from None
        if runtime.stop_requested and is_peer_failure(error):
            raise TrainingStopped from None  # A peer was asked to stop too, and exited first.
        if not self._call.is_task:  # A task's save may have only begun, or hang, and its peers must not wait for that.
            with suppress(Exception):
                self._checkpoints.wait()
        # A script may handle any other error.
        if self._call.is_task or isinstance(error, WorkerError) or is_device_failure(error):
            runtime.report_failure(error, self._steps.step or None)  # It is also 0 until the state has been found.
        if isinstance(error, PeerStoppedError):
            raise TrainingStopped from None

    def _is_survivor(self, error: Exception) -> bool:
        if self._protection.mode in (RecoveryMode.CHECKPOINT, RecoveryMode.RESTART) or is_device_lost(error):
            return False
        if isinstance(error, PeerStoppedError):
            return self._protection.waits_for_restart  # Otherwise the group has saved this step.
        return is_peer_failure(error) or is_device_failure(error) or is_group_aborted()

    def _leave_state(self, error: Exception) -> None:
        """Leave the group, and put the last completed step where the next processes find it.

        Raises:
            RecoveryError: The interrupted step has changed something that cannot be undone.
        """
        runtime = self._runtime
        failed_step = self._steps.step  # The rollback lowers it if the last steps had no sync point.
        is_cause = not (is_peer_failure(error) or is_group_aborted() or runtime.must_restart)
        if is_cause:  # This must reach the agent before the errors that the abort raises on the other ranks.
            logger.warning("this rank failed in NCCL", exc_info=error)
            runtime.report_group_aborted(error, failed_step, None)
        runtime.leave_failed_group()
        if self._copies.buddies is not None:
            self._copies.buddies.cancel()
        try:
            self._client.roll_back()
            point = self._steps.roll_back()
        finally:
            self._copies.leave_rank_file(self._steps)
        if not is_cause and not runtime.stop_requested:
            runtime.report_group_aborted(error, failed_step, point.step if point is not None else None)
        # A step whose checks are still pending may be wrong, and the source of this group is still there.
        if point is None or runtime.checks.is_unverified(point.step):
            return
        is_kept = (self._call.is_sharded or not runtime.is_stopping_pod) and self._copies.leave(
            self._client, point, self._steps
        )
        # An earlier call that has to train again would drop the state of this one from memory.
        is_safe = is_kept and not (self._checkpoints.is_enabled and self._checkpoints.has_unsaved_call)
        if is_safe and self._protection.waits_for_restart and runtime.wait_for_restart():
            with suppress(Exception):
                self._checkpoints.wait_briefly(
                    BEST_COMMIT_SECONDS if self._checkpoints.is_saving_best else COMMIT_SECONDS
                )
            runtime.exit_for_restart()
        self._save_without_group(point)

    def _save_without_group(self, point: SyncPoint) -> None:
        self._runtime.heartbeat.enter(Phase.SAVING)
        try:
            self._checkpoints.wait()
            if not self._call.is_sharded and self._checkpoints.is_enabled:
                self._write_without_group(point)
            config = self._runtime.config
            if self._runtime.is_stopping_pod or config.run.checkpoint.is_remote_only:  # Or the next rank zero uploads.
                self._checkpoints.finish(is_result=False)
        except FencedError:
            pass  # A newer group continues without this rank.
        except Exception:  # This must not take the place of the failure that the rank reports.
            logger.exception("step %d could not be saved without the other ranks", point.step)

    def _write_without_group(self, point: SyncPoint) -> None:
        try:
            states = self._copies.collect_states(self._steps, point)
        except RecoveryError as lost:
            logger.info("this rank does not save step %d, because %s", point.step, lost)
            return
        locals_ = {rank: state.local for rank, state in enumerate(states)}
        self._saver.save_without_group(
            point, states, lambda directory: self._client.write_checkpoint(directory, replace(point, locals=locals_))
        )
