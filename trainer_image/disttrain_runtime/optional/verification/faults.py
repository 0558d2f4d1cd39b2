"""Injects the faults of a verification.

Rank 0 decides, because it sees the script's saves. It records the fault and pauses, so that the step cannot end. A
thread of each rank follows those records and carries the fault out.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from disttrain_contract import env
from disttrain_contract.messages import Progress
from disttrain_contract.stall import Phase
from disttrain_contract.verification import PlannedFault, RankRecord, RecordKind, VerificationPlan
from disttrain_runtime.agent.ranks.rank_lookup import find_ranks
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.records import get_incarnation, get_rank
from disttrain_runtime.optional.verification.files import RecordFiles, get_world_size, wait_until
from disttrain_runtime.optional.verification.placement import FaultPlacement
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.rank.reporting import Reporter

if TYPE_CHECKING:
    from torch import Tensor

    from disttrain_runtime.recovery.sync.points import SyncPoints

_REQUEST_SECONDS = 0.1
"""The ranks agree on a request in the background, and with short steps could make several in the meantime."""
_SIGNAL_SECONDS = 2.0
_HANG_SECONDS = 60.0
"""If the job has not restarted by then, it only warns of hangs, and the program continues."""


class FaultTrigger:
    """Injects at most one fault in this process. `steps` is the recorder's list of completed steps."""

    _heartbeat: Heartbeat

    def __init__(self, plan: VerificationPlan, files: RecordFiles, steps: Sequence[int]) -> None:
        self._plan = plan
        self._files = files
        self._steps = steps
        self._placement = FaultPlacement(plan.steps, [])
        self._calls: list[SyncPoints] = []
        self._saved = self._num_written = 0
        self._has_requested = False
        when_imported(
            "disttrain_runtime.recovery.sync.points", lambda sync: sync.CALL_LISTENERS.append(self._calls.append)
        )

    def begin(self, earlier: Sequence[RankRecord], heartbeat: Heartbeat) -> None:
        """Continue from the records of earlier processes, before the first step is added."""
        self._heartbeat = heartbeat
        self._saved, self._num_written = len(self._steps), RECORDER.num_written
        threading.Thread(target=self._carry_out, name="disttrain-verify", daemon=True).start()
        if get_rank() != 0 or (earlier and not self._steps):  # After a start from step 0, the result is known.
            return
        steps = sorted({record.step for record in earlier})

        def find(kind: RecordKind) -> set[int]:
            return {bisect_right(steps, record.step) for record in earlier if record.kind is kind}

        pending = [fault for fault in self._plan.faults if all(record.fault is not fault for record in earlier)]
        last = max(find(RecordKind.FAULT), default=0)
        self._placement = FaultPlacement(self._plan.steps, pending, last, find(RecordKind.SAVE), find(RecordKind.EPOCH))

    def note_epoch(self) -> None:
        """Note that the last step was the first one of an epoch."""
        self._placement.epochs.add(len(self._steps))
        self._files.append(RecordKind.EPOCH, step=self._steps[-1])

    def note_saves(self) -> None:
        """Note the saves since the last step. The job has no periodic snapshots or checkpoints."""
        if not self._placement.pending or not self._steps:
            return
        has_written, self._num_written = RECORDER.num_written > self._num_written, RECORDER.num_written
        saved = len(self._steps) if has_written else 0
        if self._calls:
            saved = bisect_right(self._steps, max(_find_saved_steps(self._calls[-1])))
        # The files of a framework are not recorded, but a snapshot or a checkpoint follows them.
        if has_written or (saved > self._saved and not self._has_requested and not self._num_written):
            self._placement.saves.add(len(self._steps))
            self._files.append(RecordKind.SAVE, step=self._steps[-1])
        if saved > self._saved:
            self._saved, self._has_requested = saved, False

    def advance(self, *, is_step_end: bool, weights: Sequence[Tensor] = ()) -> None:
        """Inject the next fault if it is due, or ask for the snapshot or the checkpoint that it needs.

        Args:
            is_step_end: Whether a step has just ended. Otherwise its backward pass begins.
            weights: The parameters that the ended step has updated.
        """
        if self._plan.faults and (get_rank(), get_incarnation(), len(self._steps)) == (0, 1, 0):
            self._request_save(PlannedFault.KILL_RANK)
        if not self._placement.pending:
            return
        fault, earliest = self._placement.choose_next()
        saved = self._saved
        if self._calls:
            nearest, checkpoint = _find_saved_steps(self._calls[-1])
            saved = bisect_right(self._steps, checkpoint if fault is PlannedFault.KILL_ALL else nearest)
        if self._placement.is_due(len(self._steps), saved, is_step_end=is_step_end):
            self._inject(fault, weights)
        # A request at the end of a step comes too late for some ranks, so it is left to steps without `backward`.
        elif saved < earliest <= len(self._steps) + (-2 if is_step_end else 1):
            self._request_save(fault)

    def _request_save(self, fault: PlannedFault) -> None:
        if self._calls:
            self._has_requested = True
            self._calls[-1].request_save(is_snapshot_enough=fault is not PlannedFault.KILL_ALL)
            time.sleep(_REQUEST_SECONDS)

    def _inject(self, fault: PlannedFault, weights: Sequence[Tensor]) -> None:
        self._placement.pending.clear()
        phase = self._heartbeat.phase
        self._heartbeat.enter(Phase.SAVING)  # In other phases, the agent would soon take the wait for a hang.
        report_step(self._steps[-1])
        self._files.append(RecordKind.FAULT, step=self._steps[-1], fault=fault)
        wait_until(lambda: self._files.has_all_markers(fault))
        if fault is PlannedFault.HANG:
            self._heartbeat.enter(Phase.FORWARD)
            time.sleep(_HANG_SECONDS)
        elif fault is PlannedFault.NAN:
            next(weight for weight in weights if weight.requires_grad and weight.numel()).detach().mul_(math.nan)
            self._request_save(fault)  # It stands for the periodic snapshots, before which the state is checked.
        else:
            time.sleep(_SIGNAL_SECONDS)
        self._heartbeat.enter(phase)

    def _carry_out(self) -> None:
        order = next(each for each in self._files.follow(0) if each.fault and each.incarnation == get_incarnation())
        assert order.fault is not None
        wait_until(lambda: max(self._steps, default=0) >= order.step)
        agent = int(PurePosixPath(os.environ[env.HEARTBEAT_FILE]).parts[2])  # The path is /proc/PID/fd/NUMBER.
        if order.fault is PlannedFault.KILL_ALL and self._calls:
            snapshots = self._calls[-1].actions.snapshots
            snapshots.finish_copy()
            snapshots.close()  # The snapshot would outlive the ranks, and be used instead of the checkpoint.
        self._files.wait_for_ranks(order.fault)
        if order.fault is PlannedFault.NAN:
            return
        if order.fault is PlannedFault.HANG:
            self._heartbeat.mark_injected_hang()
        elif order.fault is PlannedFault.SIGTERM:
            if os.environ.get("LOCAL_RANK", "0") == "0":
                os.kill(agent, signal.SIGTERM)  # As the kubelet does.
        elif order.fault is PlannedFault.KILL_ALL:
            for pid in (*(rank.pid for rank in find_ranks(agent) if rank.pid != os.getpid()), os.getpid()):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        elif get_rank() == (get_world_size() - 1 if order.fault is PlannedFault.KILL_RANK else 0):
            os.kill(os.getpid(), signal.SIGKILL)


def report_step(step: int) -> None:
    """Report a step at once. The operator takes a recovery for complete only when it has seen a new one."""
    connection = get_connection()
    reporter = connection.reporter if connection else Reporter(int(os.environ[env.REPORT_FD]), time.monotonic)
    reporter.report_observation(Progress(step=step))


def _find_saved_steps(points: SyncPoints) -> tuple[int, int]:
    """Return the step of the snapshot, or of the checkpoint if they are off, and the step of the checkpoint.

    This is for rank zero, and waits only for its commits.
    """
    checkpoints, snapshots = points.actions.checkpoints, points.actions.snapshots
    checkpoints.committer.wait()
    snapshots.finish_copy()
    checkpoint = checkpoints.committer.committed_step or 0
    if not snapshots.is_enabled:
        return checkpoint, checkpoint
    return 0 if snapshots.latest is None else snapshots.latest.step, checkpoint
