"""`TaskSaver`: decides how long a `Task` waits for each kind of checkpoint. The session's saver writes them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION
from disttrain_runtime.errors import STAYED_FULL, NonFiniteError, StorageError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.weights import digest_tensors
from disttrain_runtime.serialization.tensor_file import write_full_model
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.trainer.state import TaskState

logger = logging.getLogger(__name__)

BEST_LONG_WAIT_SECONDS, BEST_SHORT_WAIT_SECONDS = 60.0, 0.5
"""How long the best evaluation waits for the previous save: at most, and when it has recently waited long."""


class TaskSaver:
    """Saves the current step of a task. All methods are collectives, and save nothing without a volume."""

    def __init__(self, session: TrainingSession, state: TaskState, strategy: Strategy, runtime: RankRuntime) -> None:
        self._session = session
        self._state = state
        self._strategy = strategy
        self._runtime = runtime
        self._checkpoints = session.checkpoints
        self._next_long_wait = 0.0

    def copy_shard(self) -> None:
        """Copy this rank's shard to its buddy, if the group makes such copies. No rank may be writing."""
        self._session.copy_shard(dict, bytes)

    def save(self, timeout: float = math.inf, is_cancelled: Callable[[], bool] = lambda: False) -> bool:
        """Start a save after the previous one, and return False if that takes more than `timeout` seconds.

        Raises:
            NonFiniteError: The parameters are NaN or infinite.
        """
        session = self._session
        step = session.steps.step
        if self._checkpoints.is_enabled and not session.saver.wait(timeout, is_cancelled):
            return False
        if not digest_tensors(self._strategy.rank_local_tensors())[1]:
            raise NonFiniteError(f"the parameters of this replica are NaN or infinite after step {step}")
        self.copy_shard()  # No copy may be older than a checkpoint.
        if self._is_missing():
            session.saver.start_save(step, lambda: self._state.capture_files(session.read_shard_copy()))
        return True

    def _is_missing(self) -> bool:
        session = self._session
        is_missing = session.group.is_rank_zero and self._checkpoints.committed_step != session.steps.step
        return self._checkpoints.is_enabled and bool(session.group.all_reduce_max([is_missing])[0])

    def save_best(self) -> None:
        """Save the step with the best evaluation, unless the volume stays busy.

        Long waits are rate-limited, because early in training every evaluation is the best so far.
        """
        began = self._runtime.clock()
        timeout = BEST_LONG_WAIT_SECONDS if began >= self._next_long_wait else BEST_SHORT_WAIT_SECONDS
        is_saved = self.save(timeout, self._runtime.is_superseded)
        self._next_long_wait = max(self._next_long_wait, began + (self._runtime.clock() - began) / MAX_SAVE_FRACTION)
        if not is_saved and self._session.group.is_rank_zero and not self._runtime.is_superseded():
            step = self._session.steps.step
            logger.warning("the volume is busy, so the best evaluation so far (step %d) has no checkpoint", step)

    def save_before_stop(self) -> None:
        """Save before the group ends. A volume that hangs leaves half of the grace period for the survivors.

        A survivor that has the whole state does not wait for an earlier save, because it could still save alone.
        """
        saver = self._session.saver
        runtime = self._runtime
        is_whole = not (self._strategy.is_sharded or self._strategy.has_rank_local_state)
        is_kept = is_whole and self._session.protection.waits_for_restart and not runtime.stop_requested
        if self.save(0 if is_kept else runtime.config.run.grace_seconds / 2) and saver.has_shards:
            saver.wait()

    def save_result(self) -> None:
        """Save the result of training, and wait for its copy to remote storage.

        Raises:
            StorageError: The result could not be saved, so the job must not succeed.
        """
        session = self._session
        checkpoints = self._checkpoints
        step = session.steps.step
        self._save_when_room()
        session.saver.check_result()
        if not (checkpoints.is_enabled and session.group.is_rank_zero):
            return
        if checkpoints.committed_step != step:
            cause = f", because {STAYED_FULL} ({problem})" if (problem := self._describe_full_volume()) else ""
            start = f"step {checkpoints.committed_step}" if checkpoints.committed_step else "the last checkpoint"
            raise StorageError(
                f"training finished, but its result (step {step}) could not be saved{cause}. Make room on the volume "
                f"and run the job again, and it will resume from {start}"
            )
        session.heartbeat.enter(Phase.SAVING)
        if self._strategy.is_sharded and not self._runtime.config.run.checkpoint.is_remote_only:
            try:  # Other programs need the unsharded model.
                write_full_model(checkpoints.open_call().path(step), lambda: session.heartbeat.enter(Phase.SAVING))
            except (OSError, ValueError) as error:
                logger.warning("the result was saved in shards, but not as one model.safetensors: %s", error)
        checkpoints.finish()

    def _save_when_room(self) -> None:
        session = self._session
        deadline = time.monotonic() + space.get_wait_seconds()
        while True:
            self.save()
            session.saver.wait()
            remaining = deadline - time.monotonic()
            is_full = self._checkpoints.committed_step != session.steps.step and self._describe_full_volume()
            if must_wait := bool(is_full) and remaining > 0:
                logger.warning("the result stays in memory and waits for room for another %.0f s", remaining)
            if not session.group.all_reduce_max([must_wait])[0]:
                return
            session.heartbeat.enter(Phase.SAVING)  # In any other phase, the pause would count as a hang.
            time.sleep(space.RETRY_SECONDS)

    def _describe_full_volume(self) -> str:
        problem = self._checkpoints.problem
        return problem.message if problem is not None and problem.reason == "DiskFull" else ""
