"""`TaskSaver`: decides how long a `Task` waits for each kind of checkpoint. The session's saver writes them."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from disttrain_contract.messages import RESULT_NOT_STORED
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.tensor_source import TensorSource
from disttrain_runtime.errors import STAYED_FULL, StorageError, TrainingStopped
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SaveReason, SaveRequest
from disttrain_runtime.recovery.saving.save import CheckpointSaver
from disttrain_runtime.serialization.tensor_file import write_full_model
from disttrain_runtime.task.checkpoint.checkpoints import TaskCheckpoints
from disttrain_runtime.task.strategies.strategy import Strategy

logger = logging.getLogger(__name__)

BEST_LONG_WAIT_SECONDS, BEST_SHORT_WAIT_SECONDS = 60.0, 0.5
"""How long the best evaluation waits for the previous save: at most, and when it has recently waited long."""


class TaskSaver:
    """Saves the current step of a task. All methods are collectives, and save nothing without a volume."""

    def __init__(
        self,
        checkpoints: TaskCheckpoints,
        strategy: Strategy,
        runtime: RankRuntime,
        capture: Callable[[TensorSource], Mapping[str, CheckpointFile]],
    ) -> None:
        self._checkpoints = checkpoints
        self._strategy = strategy
        self._group = strategy.group
        self._runtime = runtime
        self._capture = capture
        self._next_long_wait = 0.0
        self._stop_deadline = math.inf

    def prepare(self, saver: CheckpointSaver, reason: SaveReason) -> bool:
        """Wait for the previous save, and return whether it has ended in time for this one."""
        if not self._checkpoints.is_enabled:
            return False
        if reason in (SaveReason.RESULT, SaveReason.STOP):
            return saver.wait()
        if reason is SaveReason.BEST:
            return self._prepare_best(saver)
        return saver.wait(is_cancelled=self._is_stop_overdue)

    def _prepare_best(self, saver: CheckpointSaver) -> bool:
        """Wait for a limited time. Long waits are rare, because early in training every evaluation is the best."""
        began = self._runtime.clock()
        timeout = BEST_LONG_WAIT_SECONDS if began >= self._next_long_wait else BEST_SHORT_WAIT_SECONDS
        is_idle = saver.wait(timeout, self._is_stop_overdue)
        self._next_long_wait = max(self._next_long_wait, began + (self._runtime.clock() - began) / MAX_SAVE_FRACTION)
        if not is_idle and self._group.is_rank_zero:
            logger.warning("the volume is busy, so the best evaluation so far has no checkpoint")
        return is_idle

    def _is_stop_overdue(self) -> bool:
        """Leave half of the grace period for the snapshot, in case the volume hangs."""
        runtime = self._runtime
        if runtime.stop_requested:
            self._stop_deadline = min(self._stop_deadline, runtime.clock() + runtime.config.run.grace_seconds / 2)
        return runtime.clock() >= self._stop_deadline

    def save(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        """Start a save after `prepare`. For the result, also wait for it and for its copy to remote storage.

        Raises:
            StorageError: The result could not be saved, so the job must not succeed.
        """
        if request.reason is SaveReason.RESULT:
            self._save_result(saver, request)
            return
        self._start(saver, request)

    def _start(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        is_missing = self._group.is_rank_zero and self._checkpoints.committer.committed_step != request.step
        if self._group.all_reduce_max([is_missing])[0]:
            saver.start_save(request.step, request.snapshot, self._capture)

    def _save_result(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        checkpoints = self._checkpoints
        heartbeat = self._runtime.heartbeat
        step = request.step
        has_waited = saver.save_result(step, partial(self._start, saver, request))
        saver.check_result()
        if not self._group.is_rank_zero:
            return
        if checkpoints.committer.committed_step != step:
            self._report_lost_result(step, has_waited=has_waited)
            return
        heartbeat.enter(Phase.SAVING)
        if self._strategy.is_sharded and not self._runtime.config.run.checkpoint.has_directory_per_pod:
            try:  # Other programs need the unsharded model.
                write_full_model(checkpoints.open_call().path(step), lambda: heartbeat.enter(Phase.SAVING))
            except (OSError, ValueError) as error:
                logger.warning("the result was saved in shards, but not as one model.safetensors: %s", error)
        checkpoints.finish()

    def _report_lost_result(self, step: int, *, has_waited: bool) -> None:
        """Make the job fail, or restart it if another pod or a later start may be able to save. Rank zero only."""
        committer, runtime = self._checkpoints.committer, self._runtime
        if runtime.stop_requested:
            raise TrainingStopped
        problem = committer.problem if has_waited else None
        start = f"step {committer.committed_step}" if committer.committed_step else "the last checkpoint"
        if problem is not None and problem.reason == "ReadOnly" and runtime.config.report_fd is not None:
            # A restart could not even claim the volume, whereas `Task.on_end` may still save the model elsewhere.
            message = f"step {step} could not be saved: {problem.message}. The next job will resume from {start}"
            runtime.reporter.report_observation(replace(problem, reason=RESULT_NOT_STORED, message=message))
            return
        cause = ""
        if problem is not None and problem.reason == "DiskFull":
            cause = f", because {STAYED_FULL} ({problem.message})"
        raise StorageError(
            f"training finished, but its result (step {step}) could not be saved{cause}. Make room on the volume "
            f"and run the job again, and it will resume from {start}"
        )
