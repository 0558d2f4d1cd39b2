"""`FindingHandler`: reports damage, and keeps the ranks at their sync point while the operator decides.

The operator either restarts the ranks or tolerates the finding. Ranks that went on meanwhile could save the damage, or
finish the job with it.
"""

from __future__ import annotations

import logging
import os
import time
from dataclasses import dataclass, replace
from typing import NoReturn

from disttrain_contract.exits import ExitCode
from disttrain_contract.messages import Finding
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerStoppedError, is_peer_failure
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import TrainingCall
from disttrain_runtime.recovery.saving.save import CheckpointSaver
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.1
_SNAPSHOT_SECONDS, _CHECKPOINT_SECONDS = 5.0, 60.0
"""How long the report waits until the last snapshot, or else the last checkpoint, is complete."""


@dataclass(frozen=True, slots=True)
class FindingHandler:
    """Handles the findings of one training call on one rank."""

    runtime: RankRuntime
    group: Group
    call: TrainingCall
    snapshots: Snapshots
    checkpoints: CheckpointManager
    saver: CheckpointSaver

    def handle(self, finding: Finding, *, is_restored: bool) -> None:
        """Report a finding, and return if training continues with it. Collective.

        Args:
            finding: It is equal on all ranks.
            is_restored: Whether this call has started from a snapshot or a verified checkpoint.
        """
        runtime = self.runtime
        phase = runtime.heartbeat.phase
        if self.group.is_rank_zero:
            logger.warning("%s", finding.message)
        try:
            if not self._poll(finding)[0] and self._has_intact_state(is_restored=is_restored):
                runtime.reporter.report_observation(replace(finding, is_waiting=True))
                self._wait(finding)
        except Exception as error:
            if not is_peer_failure(error):
                raise
            self._exit(error, finding.step)
        runtime.reporter.report_observation(finding)
        runtime.heartbeat.enter(phase)

    def _poll(self, finding: Finding) -> list[int]:
        """Return whether any rank may continue, and whether any must stop. Collective."""
        heartbeat = self.runtime.heartbeat
        heartbeat.enter(Phase.REPORTING)  # Each call counts as progress, so the wait is not taken for a hang.
        is_tolerated = heartbeat.is_tolerated(finding.failure_class, may_be_harmless=finding.may_be_harmless)
        return self.group.all_reduce_max([is_tolerated, self.runtime.stop_requested])

    def _has_intact_state(self, *, is_restored: bool) -> bool:
        """Return whether the runtime could repeat the steps. Collective."""
        if self.snapshots.is_enabled and self.snapshots.latest is not None:
            self.snapshots.wait(_SNAPSHOT_SECONDS)
            return True
        self.saver.wait(_CHECKPOINT_SECONDS, self.runtime.is_cancelled)
        is_saved = self.checkpoints.is_enabled and (is_restored or bool(self.checkpoints.committer.committed_step))
        return bool(self.group.all_reduce_max([self.call.is_task or is_saved])[0])

    def _wait(self, finding: Finding) -> None:
        while True:
            is_tolerated, must_stop = self._poll(finding)
            if is_tolerated:
                return
            if must_stop:
                message = f"a rank was asked to stop, and the damaged state of step {finding.step} was not saved"
                self._exit(PeerStoppedError(message), finding.step)
            time.sleep(_POLL_SECONDS)

    def _exit(self, error: Exception, step: int) -> NoReturn:
        """End the process, because the script's SIGTERM handler or `finally` block could save the damaged state."""
        if not self.runtime.stop_requested:
            self.runtime.exit_with_failure(error, step)
        flush_writers()
        os._exit(ExitCode.STOPPED)
