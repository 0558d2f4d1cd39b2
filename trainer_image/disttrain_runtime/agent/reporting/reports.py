"""Collects the messages of the pod's ranks and builds the report for the operator. Pure.

A report always contains the pod's complete current state, so a lost or repeated report does no harm.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.env import LaunchMode, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.input_wait import InputWait
from disttrain_contract.messages import (
    Checkpoint,
    CheckpointProblem,
    Failure,
    Finding,
    Instrumentation,
    LoggedMetrics,
    Progress,
    RecoveryMode,
    RecoveryReport,
    RemoteCopy,
    Restore,
    Trials,
    merge_findings,
    merge_not_recoverable,
)
from disttrain_contract.rank_protocol import RankBody
from disttrain_contract.stall import Stall
from disttrain_contract.step_times import RankTimes
from disttrain_runtime.agent.state_machine import AgentSnapshot, StopReason

SPEED_SECONDS = 5.0
"""The time over which the speed is measured. It equals the interval at which the status shows it."""
MIN_SPEED_SECONDS = 0.05
"""The same for the first measurement. Messages that are closer together may have been read in one batch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankReports:
    """The latest message of each kind from the ranks of one incarnation."""

    progress: Progress | None = None
    speed_base: tuple[int, float] | None = None
    """The step and the time from which the next speed is measured."""
    checkpoint: Checkpoint | None = None
    checkpoint_problem: CheckpointProblem | None = None
    remote_copy: RemoteCopy | None = None
    restore: Restore | None = None
    recovery: RecoveryReport | None = None
    instrumentation: dict[int, Instrumentation] = field(default_factory=dict)
    """By local rank. An entry outlives its rank, so that the final report still has it."""
    findings: dict[tuple[int, FailureClass], Finding] = field(default_factory=dict)
    """By local rank and class."""
    times: dict[int, RankTimes] = field(default_factory=dict)
    """By local rank."""
    input_waits: dict[int, InputWait] = field(default_factory=dict)
    """By local rank."""
    trials: dict[tuple[int, int], Trials] = field(default_factory=dict)
    """By local rank and process."""
    failures: dict[int, Failure] = field(default_factory=dict)
    """The first failure that each local rank has reported."""
    finished_rank: int | None = None
    """A rank that has exited with code 0 while others of the same launch were running."""

    def with_message(self, local_rank: int, body: RankBody) -> RankReports:  # noqa: C901 - one case per message
        """Return a copy that includes one more message."""
        match body:
            case Progress():
                return replace(self, progress=body)
            case Checkpoint():  # A successful commit resolves the problem.
                return replace(self, checkpoint=body, checkpoint_problem=None)
            case CheckpointProblem():
                return replace(self, checkpoint_problem=body)
            case RemoteCopy():
                return replace(self, remote_copy=body)
            case Restore() if self.restore is not None and body.training != self.restore.training:
                return replace(self, restore=body, progress=None)  # Each training counts its steps from 0.
            case Restore():
                return replace(self, restore=body)
            case RecoveryReport():
                return replace(self, recovery=_keep_findings(self.recovery, body))
            case Instrumentation():
                # Reports to the operator are coalesced, so a result must outlast the training call that found it.
                if body.not_recoverable is None and (known := self.instrumentation.get(local_rank)) is not None:
                    body = replace(body, not_recoverable=known.not_recoverable)
                return replace(self, instrumentation={**self.instrumentation, local_rank: body})
            case Finding():
                return self._with_finding(local_rank, body)
            case RankTimes():
                return replace(self, times={**self.times, local_rank: body})
            case InputWait():
                return replace(self, input_waits={**self.input_waits, local_rank: body})
            case Trials():
                return replace(self, trials={**self.trials, (local_rank, body.pid): body})
            case LoggedMetrics():
                return self
            case Failure():
                return replace(self, failures={local_rank: body, **self.failures})

    def _with_finding(self, local_rank: int, finding: Finding) -> RankReports:
        key = local_rank, finding.failure_class
        if finding.is_resolved:
            return replace(self, findings={other: each for other, each in self.findings.items() if other != key})
        known = self.findings.get(key)
        if known is not None and not (finding.is_waiting or known.is_waiting):
            has_worsened = known.may_be_harmless and not finding.may_be_harmless
            if not has_worsened:
                return self  # The first report knows best where the damage began.
        return replace(self, findings={**self.findings, key: finding})

    @property
    def finding(self) -> Finding | None:
        """The most urgent finding."""
        return min(self.findings.values(), key=lambda each: each.order, default=None)

    @property
    def has_finite_trial(self) -> bool:
        """Whether a rank has run several trials of one script, in any processes, of which one has ended finite."""
        counts: Counter[tuple[int, str]] = Counter()
        for (local_rank, _), trials in self.trials.items():
            counts[local_rank, trials.script] += trials.count
        return any(each.has_finite and counts[rank, each.script] > 1 for (rank, _), each in self.trials.items())

    @property
    def input_wait(self) -> InputWait | None:
        """The first rank that waits for its data. Of the ranks that a script starts itself, only one reports."""
        waits = [wait for _, wait in sorted(self.input_waits.items()) if wait.share]
        if not waits:
            return None
        return replace(waits[0], pod_fraction=len(waits) / len(self.input_waits.keys() | self.instrumentation.keys()))

    def with_speed(self, previous: Progress | None, now: float) -> RankReports:
        """Return a copy whose progress, which has just replaced `previous`, includes the steps per second."""
        progress = self.progress
        if progress is None or progress.steps_per_second is not None:
            return self
        step, since = self.speed_base or (progress.step, now)
        speed = previous.steps_per_second if previous is not None else None
        if self.speed_base is None or progress.step < step:  # Each `train()` call of a script counts from 0.
            step = progress.step
            since = now
        elif progress.step > step and now - since >= (SPEED_SECONDS if speed is not None else MIN_SPEED_SECONDS):
            speed = (progress.step - step) / (now - since)
            step = progress.step
            since = now
        return replace(self, progress=replace(progress, steps_per_second=speed), speed_base=(step, since))

    def with_last_step(self, local_rank: int, step: int) -> RankReports:
        """Return a copy with the step at which a rank has ended. A script that a signal ends cannot report it."""
        attached = self.instrumentation.get(local_rank)
        if self.progress is None or attached is None or attached.recovery is not RecoveryMode.RESTART:
            return self
        return replace(self, progress=replace(self.progress, step=max(step, self.progress.step)))

    def without_failure(self, local_rank: int) -> RankReports:
        """Return a copy without the failure of a rank that has exited, so that its replacement does not inherit it."""
        return replace(self, failures={r: failure for r, failure in self.failures.items() if r != local_rank})

    def next_incarnation(self) -> RankReports:
        """Return the reports that stay valid in the next incarnation: the checkpoint and its copy.

        A checkpoint problem is dropped. Only the next save, which may run in another pod, shows whether it persists.
        """
        return RankReports(checkpoint=self.checkpoint, remote_copy=self.remote_copy)

    @property
    def step(self) -> int | None:
        """The last reported step."""
        return self.progress.step if self.progress else None


def number_training(restore: Restore, previous: Restore | None, launcher: int) -> Restore:
    """Return a restore with the position of its training, given the incarnation's previous one."""
    if restore.training is None:
        return restore
    before = previous.training if previous is not None else None
    index = before.index + 1 if before is not None and before.launcher == launcher else 0
    return replace(restore, training=replace(restore.training, launcher=launcher, index=index))


def _keep_findings(earlier: RecoveryReport | None, report: RecoveryReport) -> RecoveryReport:
    """Add the findings of an earlier `train()` or `fit()` call, whose report the operator may not have seen."""
    if earlier is None:
        return report
    return replace(
        report,
        not_restored=merge_findings(earlier.not_restored, report.not_restored),
        unchecked=merge_findings(earlier.unchecked, report.unchecked),
        checked=tuple(name for name in report.checked if name in earlier.checked or not earlier.not_restored),
        repeated_steps=report.repeated_steps or earlier.repeated_steps,
        rounding=max(earlier.rounding, report.rounding),
        doubt=earlier.doubt or report.doubt,
        difference=earlier.difference or report.difference,
        is_noisy=earlier.is_noisy or report.is_noisy,
    )


def apply_opt_out(body: Instrumentation, run: RunConfig) -> Instrumentation:
    """Return a rank's instrumentation with the mode that `spec.launch` permits."""
    if run.launch == LaunchMode.PER_POD and run.recovers_from_memory and body.recovery is not RecoveryMode.RESTART:
        message = "the command starts its own ranks; recovery from memory needs torchrun or spec.launch: PerRank"
        return replace(body, recovery=RecoveryMode.CHECKPOINT, message=message)
    return body


def build_report(
    agent: AgentSnapshot,
    rank_reports: RankReports,
    processes: int,
    now: float,
    stall: Stall | None = None,
    waiting: bool | None = None,
) -> Report:
    """Build the pod's current report.

    Args:
        agent: The state of the state machine.
        rank_reports: The ranks' reports.
        processes: The number of ranks that this pod can run.
        now: The current time, on the clock of `agent.failed_at`.
        stall: See `Watchdog.stall`.
        waiting: See `Watchdog.waiting`.
    """
    failure = agent.failure
    state = agent.reported_state
    if state is not agent.state:
        failure = None
    if failure is not None:
        failure = replace(failure, seconds_ago=max(0.0, now - agent.failed_at))
    attached = [body for _, body in sorted(rank_reports.instrumentation.items())]
    # With `requireExact`, any rank may report unrecoverable state and fail before the first one has said so.
    not_recoverable = merge_not_recoverable(attached)
    is_unprotected = any(body.is_unprotected for body in attached)
    merged = None
    if attached:
        obstacle = next((body.restart_obstacle for body in attached if body.restart_obstacle), "")
        uneven = next((body.uneven_steps for body in attached if body.uneven_steps), None)
        merged = replace(
            attached[0],
            not_recoverable=not_recoverable,
            is_unprotected=is_unprotected,
            restart_obstacle=obstacle,
            reads_own_files=any(body.reads_own_files for body in attached),
            uneven_steps=uneven,
        )
    return Report(
        incarnation=agent.incarnation,
        state=state,
        processes=processes,
        progress=rank_reports.progress,
        rank_times=tuple(rank_reports.times.values()),
        input_wait=rank_reports.input_wait,
        checkpoint=rank_reports.checkpoint,
        checkpoint_problem=rank_reports.checkpoint_problem,
        remote_copy=rank_reports.remote_copy,
        restore=rank_reports.restore,
        recovery=rank_reports.recovery,
        failure=failure,
        finding=rank_reports.finding,
        has_finite_trial=rank_reports.has_finite_trial,
        stall=stall if state is AgentState.RUNNING else None,
        waiting=waiting if state is AgentState.RUNNING else None,
        instrumentation=merged,
        terminating=agent.stop_reason is StopReason.STOP,
        holds_sigterm=agent.hold_until is not None,
    )
