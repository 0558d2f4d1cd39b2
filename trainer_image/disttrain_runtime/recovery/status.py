"""`CallStatus`: the part of the job's status that describes one training call."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from disttrain_contract.messages import (
    Instrumentation,
    LossSpike,
    Progress,
    RecoveryMode,
    SnapshotReport,
    StrategyReport,
)
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.rank.connection import Connection
from disttrain_runtime.rank.progress import ProgressTracker

logger = logging.getLogger(__name__)

_LATER_CALL = "it has trained before, and a restart would repeat its code around the earlier training calls"


class CallStatus:
    """Reports the mode of recovery, the notes and the progress of a call to the agent.

    Attributes:
        progress: Takes the loss and the number of samples of each step from the client.
        extend: Adds the client's fields to a report, given whether that is the last. It runs on all ranks.
        describe_strategy: Returns the value for `Progress.strategy`.
        verified_step: The value for `Progress.verified_step`.
        has_equal_replicas: The value for `Progress.has_equal_replicas`.
        problems: The sentences that `add_problem` has made, each with its kind.
    """

    def __init__(
        self,
        connection: Connection,
        group: Group,
        integration: str,
        describe_snapshots: Callable[[], SnapshotReport | None],
        checkpoints: CheckpointManager,
    ) -> None:
        self._checkpoints = checkpoints
        self._describe_snapshots = describe_snapshots
        self._sending: BackgroundTransfer | None = None
        self.verified_step = 0
        self.has_equal_replicas = False
        self.problems: dict[str, Deviation] = {}
        self._connection = connection
        self._runtime = connection.runtime
        self._group = group
        self._instrumentation = Instrumentation(
            integration=integration,
            recovery=RecoveryMode.RESTART,
            can_resize=False,
            restart_obstacle=_LATER_CALL if connection.has_trained else "",
            reads_own_files=script_files.current.reads_own_files(),
        )
        self._notes = list[str]()
        self._loss: float | None = None
        self._total_steps: int | None = None
        self._epoch: int | None = None
        self._metrics: dict[str, float] = {}
        self.extend: Callable[[Progress, bool], Progress] = lambda progress, _: progress
        self.describe_strategy: Callable[[], StrategyReport | None] = lambda: None
        self.progress = ProgressTracker(group.open_channel(), self._runtime.clock)

    def set_mode(self, mode: RecoveryMode, *, can_resize: bool = False) -> None:
        """Tell the agent from where a recovery would start. See `Instrumentation`."""
        changed = replace(self._instrumentation, recovery=mode, can_resize=can_resize)
        if changed != self._instrumentation or not self._connection.is_taken_over:
            self._instrumentation = changed
            self._connection.take_over(changed)

    def enter_phase(self, phase: Phase) -> None:
        """Tell the agent this rank's phase, which also counts as progress."""
        self._connection.heartbeat.enter(phase)

    def report_weights(self, *, is_finite: bool) -> None:
        """Let the observer of a script follow damaged weights, which the script may replace after the call."""
        self._connection.on_review(not is_finite)

    def add_problem(self, lost: str, fix: str, kind: Deviation = Deviation.INCOMPLETE) -> str:
        """Record state that a recovery would not restore, and return its key in `problems`.

        Args:
            lost: A noun phrase.
            fix: A sentence that says what to do.
            kind: Decides whether a recovery could continue without that state.
        """
        problem = f"{lost} would be lost. {fix}"
        self.problems[problem] = kind
        return problem

    def set_not_recoverable(self, problems: tuple[str, ...], *, is_incomplete: bool = False) -> None:
        """Tell the agent which state a recovery would not restore, if any, and whether the job would then go back."""
        if self._group.is_rank_zero:
            for problem in set(problems).difference(self._instrumentation.not_recoverable or ()):
                logger.warning("after a failure, %s", problem)
        self._instrumentation = replace(self._instrumentation, not_recoverable=problems, is_incomplete=is_incomplete)
        self._connection.take_over(self._instrumentation)

    def report_restart_obstacle(self, obstacle: str) -> None:
        """Tell the agent why the set-up or the data may not be repeatable. Only the first reason of a call counts."""
        if obstacle and not self._instrumentation.restart_obstacle:
            self._instrumentation = replace(self._instrumentation, restart_obstacle=obstacle)
            self._connection.take_over(self._instrumentation)

    @property
    def can_repeat_steps(self) -> bool:
        """Whether nothing is known to keep the next processes from making the next steps in the same way."""
        known = self._instrumentation
        return known.restart_obstacle in ("", _LATER_CALL) and not known.is_incomplete

    def report_own_resume(self, step: int) -> None:
        """Tell the agent that the script would continue from its own save of this step."""
        self._instrumentation = replace(self._instrumentation, own_resume_step=step)
        self._connection.take_over(self._instrumentation)

    def report_worker_counts(self, counts: Sequence[int], limit: str) -> None:
        """Tell the agent the numbers of workers that keep the global batch, and a clause that says why only these."""
        changed = replace(self._instrumentation, worker_counts=tuple(counts), size_limit=limit)
        if changed != self._instrumentation:
            self._instrumentation = changed
            self._connection.take_over(changed)

    def report_wait(self, limit: str) -> None:
        """Tell the agent that the ranks wait for a group with all workers, and a clause that says why."""
        self._instrumentation = replace(self._instrumentation, awaits_workers=True, size_limit=limit)
        self._connection.take_over(self._instrumentation)

    def log(self, message: str) -> None:
        """Log a message once for the group."""
        if self._group.is_rank_zero:
            logger.info("%s", message)

    def add_note(self, note: str, mode: RecoveryMode | None = None) -> None:
        """Add a sentence about a feature that is off or a result that is not exact, with the mode that it implies."""
        if note in self._notes:
            return
        self._notes.append(note)
        if self._group.is_rank_zero:
            logger.warning("%s", note)
        known = self._instrumentation
        self._instrumentation = replace(known, message="; ".join(self._notes), recovery=mode or known.recovery)
        self._connection.take_over(self._instrumentation)

    def set_position(self, *, total_steps: int | None, epoch: int | None = None) -> None:
        """Set the length of the call and its current epoch for the next report."""
        self._total_steps = total_steps
        self._epoch = epoch

    @property
    def total_steps(self) -> int | None:
        """The length of the call, if it is known."""
        return self._total_steps

    def update_metrics(self, values: Mapping[str, float]) -> None:
        """Set these metrics for the next report."""
        self._metrics.update(values)

    def log_metrics(self, step: int, values: Mapping[str, float]) -> None:
        """Add the values that the framework has logged at `step` to the job's history. This does not communicate."""
        if self._group.is_rank_zero:
            self._runtime.reporter.report_metrics(step, values)

    def check_losses(self) -> None:
        """Look for a spike before a save, whose retention could delete the checkpoint before the spike. Collective."""
        if self._sending is not None:
            self._sending.finish()
        self._record_spike(self.progress.find_spike())

    def _record_spike(self, spike: LossSpike | None) -> None:
        if spike is not None and self._group.is_rank_zero:
            self._checkpoints.steps.record_spike(spike)

    @property
    def is_report_pending(self) -> bool:
        """Whether a rank has yet to add its values to the last report. The next one would wait for it."""
        return self._sending is not None and not self._sending.is_done

    def report_alone(self, step: int, *, is_final: bool = False) -> None:
        """Report the step of rank zero if that is due, in a call whose ranks no longer communicate."""
        now = self._runtime.clock()
        if self._group.is_rank_zero and (is_final or self.progress.is_report_due(step, now)):
            with self.progress.measure_report(step, now):
                progress = Progress(step=step, verified_step=self.verified_step, total_steps=self._total_steps)
                self._runtime.reporter.report_progress(progress, is_final=is_final)

    def report(self, step: int, *, is_final: bool = False, waits: bool = True) -> None:
        """Report the progress. Collective. Without `waits`, a thread collects the values of the other ranks."""
        self._connection.heartbeat.enter(Phase.REPORTING)
        with self.progress.measure_report(step, self._runtime.clock()):
            if self._sending is not None:
                self._sending.finish()
            add_measurements = self.progress.start_collecting(is_final=is_final)
            known = Progress(
                step=step,
                verified_step=self.verified_step,
                has_equal_replicas=self.has_equal_replicas,
                total_steps=self._total_steps,
                epoch=self._epoch,
                metrics=dict(self._metrics),
                snapshot=self._describe_snapshots(),
                strategy=self.describe_strategy(),
            )
            known = self.extend(known, is_final)

        def send() -> None:
            progress = add_measurements(known)
            self._loss = progress.loss if progress.loss is not None else self._loss
            self._record_spike(progress.loss_spike)
            if self._group.is_rank_zero:
                progress = replace(progress, loss=self._loss, loss_spike=self._checkpoints.steps.loss_spike)
                self._runtime.reporter.report_progress(progress, is_final=is_final)

        if waits:
            send()
        else:
            self._sending = BackgroundTransfer([send])
