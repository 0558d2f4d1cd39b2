"""`RankEventHandler`: receives the output, the messages and the exits of the pod's ranks.

The supervisor delivers them. Output goes to the log and messages go into `RankReports`, from which `App` builds the
pod's report. A failure or an exit is classified, and becomes an event of the state machine.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from contextlib import suppress
from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Instrumentation, Progress, RecoveryMode, Restore
from disttrain_contract.rank_protocol import RankBody, RankEvent
from disttrain_runtime.agent import state_machine as sm
from disttrain_runtime.agent.command.controller import CommandController
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.agent.machine_runner import MachineRunner
from disttrain_runtime.agent.ranks.rank_process import RankListener, RankProcess
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from disttrain_runtime.agent.reporting.activity import ActivityLog
from disttrain_runtime.agent.reporting.history import HistoryWriter
from disttrain_runtime.agent.reporting.operator_link import OperatorLink
from disttrain_runtime.agent.reporting.output import PodOutput
from disttrain_runtime.agent.reporting.reports import RankReports, apply_opt_out, number_training
from disttrain_runtime.agent.storage.interface import PodStorage
from disttrain_runtime.rank.heartbeat import ExitState
from disttrain_runtime.system.memory import MemoryMonitor

logger = logging.getLogger(__name__)


class RankEventHandler:
    """Keeps what the ranks of the current incarnation have reported. Runs on the event loop. Call `attach` first.

    Attributes:
        listener: The callbacks for the supervisor, apart from `on_rank_exit`.
        reports: The latest messages of the ranks.
        activity: The times of this incarnation, once its ranks are to start.
        integration: The integration of the last rank that has taken snapshots.
        exited_step: The highest step of a rank that has exited since the last start.
        previous_step: The value of `exited_step` when this incarnation began.
    """

    def __init__(
        self,
        machine: MachineRunner,
        operator: OperatorLink,
        storage: PodStorage,
        output: PodOutput,
        history: HistoryWriter,
        memory: MemoryMonitor,
    ) -> None:
        self._machine = machine
        self._operator = operator
        self._storage = storage
        self._output = output
        self._history = history
        self._memory = memory
        self._loop = asyncio.get_running_loop()
        self._tolerated, self._tolerates_harmless = set[FailureClass](), False
        self.listener = RankListener(self._on_rank_lines, self._on_rank_message, self._redirect_output)
        self.reports = RankReports()
        self.activity: ActivityLog | None = None
        self.integration = ""
        self.exited_step = self.previous_step = 0

    def attach(self, supervisor: Supervisor, command: CommandController) -> None:
        """Receive the parts that can only be created with `listener`."""
        self._supervisor = supervisor
        self._command = command

    def begin_incarnation(self) -> None:
        """Forget what concerns only the ranks of the previous incarnation."""
        self.previous_step = self.exited_step
        self._tolerated.clear()
        self._tolerates_harmless = False
        self.reports = self.reports.next_incarnation()
        self.activity = None

    def begin_start(self) -> None:
        """Take note that the ranks of this incarnation are about to start."""
        self.exited_step = 0
        self.activity = ActivityLog(self._loop.time())

    def announce_tolerated(self) -> None:
        """Pass `Assignment.tolerated` on to the ranks of its incarnation."""
        agent = self._machine.snapshot
        assignment = agent.assignment
        if self._machine.config.standalone or assignment is None or assignment.incarnation != agent.incarnation:
            return
        self._tolerated.update(assignment.tolerated)
        self._tolerates_harmless |= assignment.tolerates_harmless
        for rank in self._supervisor.ranks:
            rank.heartbeat_page.set_tolerated(self._tolerated, tolerates_harmless=self._tolerates_harmless)

    def on_output_drained(self) -> None:
        """Resume reading from the ranks. This is called on the writer's thread."""
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self._supervisor.resume)

    def _on_rank_lines(self, spec: RankSpec, lines: list[bytes]) -> None:
        if self._output.is_refused is not None and self._has_trained():
            self._output.is_refused = None  # A script that keeps its own checkpoints is never refused.
        self._output.write_rank_lines(spec, lines)
        if self._output.is_full:
            self._supervisor.pause()

    def _has_trained(self) -> bool:
        return any(_read_step(rank) > 0 for rank in self._supervisor.ranks)

    def _redirect_output(self, rank: RankProcess, fd: int, data: bytes) -> bool:
        return self._command.redirect_output(rank, fd, data)

    def _on_rank_message(self, spec: RankSpec, event: RankEvent, body: RankBody) -> None:
        reports = self.reports
        body = self._complete_message(body)
        self.reports = reports.with_message(spec.local_rank, body)
        if isinstance(body, Progress):
            self.reports = self.reports.with_speed(reports.progress, self._loop.time())
            body = self.reports.progress or body
            if reports.progress is None and self.activity is not None:
                self.activity = self.activity.with_first_step(self._loop.time())
        elif isinstance(body, Instrumentation):
            self._on_rank_mode(spec.local_rank, body)
        elif isinstance(body, Failure):
            rank_exit = RankExit(rank=spec.rank, local_rank=spec.local_rank, status=0, reported=body, step=reports.step)
            if (failure := classify_exit(rank_exit)) is not None:
                self._machine.handle(sm.RankFailed(spec.local_rank, self._add_ended_rank(failure)))
        # The first step of a group is urgent, because it marks the end of a recovery.
        self._operator.notify(
            urgent=reports.progress is None or event not in (RankEvent.PROGRESS, RankEvent.METRICS, RankEvent.TIMES)
        )
        if self._storage.records_history_of(spec):
            self._history.record(body, self._machine.snapshot.incarnation)

    def _complete_message(self, body: RankBody) -> RankBody:
        """Add to a rank's message the agent's own facts about the command."""
        if isinstance(body, Restore) and (launch := self._command.state) is not None:
            return number_training(body, self.reports.restore, launch.completed)
        return apply_opt_out(body, self._command.program.worker.run) if isinstance(body, Instrumentation) else body

    def _on_rank_mode(self, local_rank: int, attached: Instrumentation) -> None:
        self.announce_tolerated()  # A command that was parked behind its launcher may have missed it.
        takes_snapshots = attached.recovery is RecoveryMode.MEMORY
        self.integration = attached.integration if takes_snapshots else self.integration
        self._machine.handle(sm.RankModeChanged(local_rank, takes_snapshots))

    def on_rank_killed(self, rank: RankProcess) -> None:
        """Report a SIGKILL at once, without waiting for the kernel to free the rank's memory."""
        if rank in self._supervisor.ranks and (failure := self._classify_exit(rank, -signal.SIGKILL)) is not None:
            self._on_rank_message(rank.spec, RankEvent.FAILURE, failure)

    def on_rank_exit(self, rank: RankProcess, status: int) -> None:
        """Handle the end of a rank. `status` is negative for a signal."""
        if rank.invalid_lines:
            logger.warning("invalid lines on the report socket of rank %d: %d", rank.spec.rank, rank.invalid_lines)
        failure = self._classify_exit(rank, status)
        self.exited_step = max(self.exited_step, _read_step(rank))
        self.reports = self.reports.without_failure(rank.spec.local_rank)
        if self._machine.snapshot.stop_reason is sm.StopReason.STOP:
            self.reports = self.reports.with_last_step(rank.spec.local_rank, _read_step(rank))
        is_last = self._machine.snapshot.live == {rank.spec.local_rank}
        if self._machine.snapshot.is_running:
            failure = self._command.judge_exit(failure, is_last=is_last)
            if failure is None:
                self.reports = replace(self.reports, finished_rank=None if is_last else rank.spec.rank)
            if failure is None and is_last and self._command.resume_command():
                self._machine.record_live_ranks(frozenset({0}))
                return
        # If this rank has caught its error and called `sys.exit`, the others have probably ended for the same reason.
        if failure is not None and not _has_ended(rank):
            failure = self._add_ended_rank(failure)
        self._machine.handle(sm.RankExited(rank.spec.local_rank, failure))

    def _add_ended_rank(self, failure: Failure) -> Failure:
        for rank in self._supervisor.ranks:
            if _has_ended(rank) and rank.spec.rank != failure.rank:
                return replace(failure, ended_rank=rank.spec.rank)
        return replace(failure, ended_rank=self.reports.finished_rank)

    def _classify_exit(self, rank: RankProcess, status: int) -> Failure | None:
        # The heartbeat's step is exact, or 0 before a group's first step. The reported step may be a second old.
        heartbeat = rank.heartbeat_page.read()
        return classify_exit(
            RankExit(
                rank=rank.spec.rank,
                local_rank=rank.spec.local_rank,
                status=status,
                stderr=rank.stderr,
                reported=self.reports.failures.get(rank.spec.local_rank),
                oom_kills=self._memory.count_rank_kills(),
                memory_limit=self._memory.limit_bytes(),
                signalled=rank.signalled,
                step=(heartbeat.step if heartbeat is not None else 0) or self.reports.step,
                program_state=heartbeat.exit_state if heartbeat is not None else ExitState.UNKNOWN,
            )
        )


def _has_ended(rank: RankProcess) -> bool:
    heartbeat = rank.heartbeat_page.read()
    return heartbeat is not None and heartbeat.exit_state == ExitState.ENDED


def _read_step(rank: RankProcess) -> int:
    heartbeat = rank.heartbeat_page.read()
    return heartbeat.step if heartbeat is not None else 0
