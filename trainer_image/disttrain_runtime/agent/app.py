"""The agent's event loop, which connects the pure state machine to processes, the operator and the log.

Assignments, rank messages, process exits, signals and timers all become events. `App._handle` passes each event to
`state_machine.transition`, and `App._perform` performs the resulting actions.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from disttrain_contract import paths
from disttrain_contract.agent_protocol import AgentState, Assignment, Membership, Report
from disttrain_contract.artifacts import decode_versions
from disttrain_contract.env import (
    HOST_NETWORK,
    INPUT_VERSIONS,
    TERMINATION_LOG,
    TOKEN_FILE,
    WorkerEnv,
    compute_stop_seconds,
)
from disttrain_contract.exits import ExitCode, describe
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Instrumentation, Progress, RecoveryMode, Restore
from disttrain_contract.rank_protocol import RankBody, RankEvent
from disttrain_contract.stall import Stall
from disttrain_contract.state_source import StateSource
from disttrain_contract.topology import master_port
from disttrain_runtime.agent import state_machine as sm
from disttrain_runtime.agent.command.controller import CommandCallbacks, CommandController
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.agent.gpu_health import GpuHealth
from disttrain_runtime.agent.launching.host_network import build_interface_env, reserve_port_block
from disttrain_runtime.agent.launching.launch import RankSpec, find_interpreter, get_job_directory
from disttrain_runtime.agent.preflight import PreflightRunner
from disttrain_runtime.agent.preparation.update import Code, CodeUpdater
from disttrain_runtime.agent.ranks.group_starter import GroupStarter, StartCallbacks
from disttrain_runtime.agent.ranks.rank_process import RankListener, RankProcess
from disttrain_runtime.agent.ranks.snapshot_memory import (
    SnapshotMemory,
    sample_anonymous_memory,
)
from disttrain_runtime.agent.ranks.snapshot_transfer import SnapshotTransfers
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from disttrain_runtime.agent.reporting.activity import ActivityLog
from disttrain_runtime.agent.reporting.history import HistoryWriter
from disttrain_runtime.agent.reporting.liveness import PeerLiveness, is_healthy
from disttrain_runtime.agent.reporting.output import PodOutput, log_failure
from disttrain_runtime.agent.reporting.reports import RankReports, apply_opt_out, build_report, number_training
from disttrain_runtime.agent.reporting.termination import write_termination_message
from disttrain_runtime.agent.storage import open_storage
from disttrain_runtime.agent.storage.interface import PodStorage, StorageCallbacks
from disttrain_runtime.agent.watchdog.detection import HangPolicy
from disttrain_runtime.agent.watchdog.monitor import Watchdog, WatchdogCallbacks
from disttrain_runtime.bundle.digest import compute_runtime_digest
from disttrain_runtime.checkpoint.step_rows import StepRowWriter
from disttrain_runtime.rank.heartbeat import ExitState
from disttrain_runtime.system.devices import count_visible_gpus, resolve_processes_per_worker
from disttrain_runtime.system.memory import MemoryMonitor, find_memory_cgroup

if TYPE_CHECKING:
    from disttrain_runtime.agent.reporting.operator_client import OperatorClient

logger = logging.getLogger(__name__)

COMMAND_EXIT_SECONDS = 0.5
"""The least time that a shell gets to exit after the ranks of its launcher have ended."""
FLUSH_SECONDS = 2.0
"""How long to wait for the operator to read the final report. The termination message delivers it too, but later."""


@dataclass(frozen=True, slots=True)
class PodPaths:
    """The files that the kubelet provides in the pod."""

    token_file: PurePosixPath = paths.TOKEN_FILE
    termination_log: PurePosixPath = paths.TERMINATION_LOG

    @property
    def revision_file(self) -> Path:
        """The pod's `paths.REVISION_FILE`, which is on the volume of the token."""
        return Path(self.token_file).with_name(paths.REVISION_FILE.name)

    @classmethod
    def from_env(cls, environment: Mapping[str, str]) -> PodPaths:
        """Return the paths in a pod, unless `disttrain run --local` has chosen others."""
        return cls(
            PurePosixPath(environment.get(TOKEN_FILE, paths.TOKEN_FILE)),
            PurePosixPath(environment.get(TERMINATION_LOG, paths.TERMINATION_LOG)),
        )


def _has_ended(rank: RankProcess) -> bool:
    heartbeat = rank.heartbeat_page.read()
    return heartbeat is not None and heartbeat.exit_state == ExitState.ENDED


def _read_step(rank: RankProcess) -> int:
    heartbeat = rank.heartbeat_page.read()
    return heartbeat.step if heartbeat is not None else 0


class App:
    """The running agent. Create it on the event loop of the main thread."""

    def __init__(self, worker: WorkerEnv, pod_paths: PodPaths, environment: Mapping[str, str]) -> None:  # noqa: PLR0915 - it only connects the parts
        self._worker = worker
        self._paths = pod_paths
        self._port_lock = reserve_port_block() if environment.get(HOST_NETWORK) else None
        if self._port_lock is not None:
            environment = {**build_interface_env(worker.pod_ip), **environment}
        self._storage = self._open_storage(environment)
        self._volume = self._storage.monitor
        environment = {**environment, **self._volume.environment}
        self._step_rows: StepRowWriter | None = None
        if self._storage.job_dir is not None:
            self._step_rows = StepRowWriter(self._storage.job_dir)
            environment |= self._step_rows.environment
        self._updater = CodeUpdater(
            Code(worker, environment), pod_paths.revision_file, self._use_code, self._notify_operator
        )
        self._loop = asyncio.get_running_loop()
        self._config = sm.AgentConfig(
            job_uid=worker.job_uid,
            worker_index=worker.worker_index,
            stop_seconds=compute_stop_seconds(worker.run.grace_seconds),
            standalone=not worker.operator_url,
            needs_files=self._storage.needs_files,
        )
        self._inputs = decode_versions(environment.get(INPUT_VERSIONS, "[]"))
        self._runs_task = worker.run.entrypoint is not None
        self._agent = sm.AgentSnapshot()
        self._rank_reports = RankReports()
        self._activity: ActivityLog | None = None
        self._pause_at_failure: Stall | None = None
        self._exited_step = self._previous_step = 0
        self._tolerated, self._tolerates_harmless = set[FailureClass](), False
        self._timer: asyncio.TimerHandle | None = None
        self._exit_code: asyncio.Future[int] = self._loop.create_future()
        self._client: OperatorClient | None = None
        self._integration = ""
        self._last_group: tuple[Membership, int] | None = None
        self._is_terminating = self._is_whole_group = False

        self._output = PodOutput(
            get_job_directory(worker), worker.worker_index, self._on_output_drained, worker.run.log_format
        )
        self._liveness = PeerLiveness(
            worker.pod_uid, worker.pod_ip, self._is_healthy_but_disconnected, self._notify_operator
        )
        self._output.capture_logging()
        self._history = HistoryWriter(get_job_directory(worker), worker.job_uid, runs_task=self._runs_task)
        gpus = count_visible_gpus(environment)
        self._processes = resolve_processes_per_worker(worker.run.processes_per_worker, gpus)
        self._memory = MemoryMonitor(find_memory_cgroup())
        listener = RankListener(self._on_rank_lines, self._on_rank_message, self._redirect_output)
        self._snapshot_memory = SnapshotMemory()
        self._supervisor = Supervisor(listener, self._on_rank_exit, init=True, snapshot_memory=self._snapshot_memory)
        start_callbacks = StartCallbacks(self._approve_start, self._on_ranks_started, self._notify_operator)
        self._starter = GroupStarter(
            self._supervisor, self._storage, self._memory, self._snapshot_memory, start_callbacks
        )
        command_callbacks = CommandCallbacks(
            self._is_running,
            self._starter.use_program,
            self._start_launched_ranks,
            self._fail_ranks,
            self._notify_operator,
        )
        self._command = CommandController(worker, environment, self._processes, self._supervisor, command_callbacks)
        self._processes = self._command.program.processes  # A torchrun command may ask for another number.
        self._preflight = PreflightRunner(
            find_interpreter(self._command.program.worker.run), environment, self._memory, self._notify_operator
        )
        self._stop_deadline = 0.0
        self._early_save: asyncio.Task[None] | None = None
        self._transfers = SnapshotTransfers(self._snapshot_memory, self._starter.evictor.save, self._notify_operator)
        self._starter.use_program(self._command.program)
        self._watchdog = self._create_watchdog(has_gpus=gpus > 0)
        self._gpu_health = GpuHealth(
            environment, self._supervisor.spare, lambda: self._watchdog.stepped_at, self._notify_operator
        )
        if not self._config.standalone:
            self._client = self._create_client()

    @property
    def report(self) -> Report:
        """The pod's complete current state."""
        stall = self._watchdog.stall
        waiting = self._watchdog.waiting
        report = build_report(self._agent, self._rank_reports, self._processes, self._loop.time(), stall, waiting)
        report = replace(report, pause=self._pause_at_failure if self._agent.failure else self._watchdog.pause)
        report = replace(
            report, pause_diagnostics=self._watchdog.diagnostics if report.state is AgentState.RUNNING else None
        )
        port_block = self._port_lock.getsockname()[1] if self._port_lock is not None else None
        report = replace(report, source=self._updater.source, port_block=port_block, is_idle=self._watchdog.is_idle)
        report = replace(report, revision=self._updater.number, has_new_source=self._updater.has_new_source)
        report = replace(report, preparation=self._updater.preparation)
        seconds = self._watchdog.transfer_seconds + self._starter.evictor.seconds + self._volume.hung_seconds
        report = replace(report, transfer_seconds=int(seconds), is_volume_hanging=self._volume.is_hanging)
        report = replace(report, has_snapshot=self._snapshot_memory.has_snapshot, launch=self._command.state)
        report = replace(report, is_importing=self._starter.is_importing)
        report = replace(report, snapshot_port=self._transfers.port, transfer=self._transfers.result)
        report = replace(
            report, inputs=self._inputs, preflight=self._preflight.report, previous_step=self._previous_step
        )
        report = replace(report, stored_step=self._starter.evictor.stored_step, device_fault=self._gpu_health.fault)
        report = self._storage.complete_report(report)
        if self._activity is not None:
            activity = self._activity.describe(report, self._watchdog.stepped_at, self._loop.time())
            report = replace(report, activity=activity)
        return report

    async def run(self, early_signals: Sequence[int] = ()) -> int:
        """Run until the pod is done, and return the exit code. `early_signals` arrived before this call."""
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._on_sigterm)
        self._loop.set_exception_handler(self._on_loop_error)
        self._storage.start()
        connection = asyncio.create_task(self._client.run()) if self._client else None
        if early_signals:
            self._handle(sm.SigtermReceived())
        elif self._config.standalone:
            self._on_assignment(self._build_standalone_assignment())
        sampling = asyncio.create_task(sample_anonymous_memory(lambda: self._supervisor.ranks))
        watching = asyncio.create_task(self._updater.watch_config_map())
        code = await self._exit_code
        watching.cancel()
        sampling.cancel()
        logger.info("exiting: %s, %s", self._agent.state, describe(code))
        if self._client is not None:
            self._client.is_exiting = True
        if not self._storage.needs_close or code != ExitCode.DONE:  # A result counts only once it is stored.
            write_termination_message(self.report, self._paths.termination_log)
        self._watchdog.close()
        self._liveness.close()
        self._starter.close()
        await self._command.close(code, max(self._stop_deadline, self._loop.time() + COMMAND_EXIT_SECONDS))
        self._supervisor.kill_orphans()
        if self._agent.state is AgentState.FINISHED:
            await self._storage.record_success(self._last_group, self._rank_reports.checkpoint_problem)
        await self._starter.evictor.save(self._config.stop_seconds)
        if self._starter.evictor.stored_step:
            write_termination_message(self.report, self._paths.termination_log)
            self._notify_operator()
        if self._storage.needs_close:
            code = await self._store_files(code)
            write_termination_message(self.report, self._paths.termination_log)
        if self._client is not None and connection is not None:
            await self._client.flush(FLUSH_SECONDS)
            connection.cancel()
        return code

    def kill_ranks(self) -> None:
        """Kill all ranks. This is the cleanup after an unexpected exception."""
        self._supervisor.kill()

    def flush_logs(self) -> None:
        """Block, for a limited time, until the remaining log lines are written."""
        if self._step_rows is not None:
            self._step_rows.drain(FLUSH_SECONDS)
        self._history.drain(FLUSH_SECONDS)
        self._output.drain(FLUSH_SECONDS)

    # Storage

    def _on_storage_change(self, urgent: bool) -> None:
        self._update_storage()
        self._notify_operator(urgent=urgent)

    def _update_storage(self) -> None:
        """Tell the storage the pod's place in the group. It changes groups only once the old ranks have exited."""
        agent, storage = self._agent, self._storage
        if (assignment := agent.assignment) is None:
            return
        storage.follow_assignment(assignment, is_disconnected=bool(agent.live) and not agent.connected)
        members = assignment.membership
        is_excluded = sm.is_excluded(self._config, assignment)
        if self._is_terminating or is_excluded:
            storage.announce_exit()
        if self._is_stopping():
            return
        if agent.live:
            if storage.failure is not None and self._is_running():
                self._fail_ranks(storage.failure)
        elif assignment.is_held:
            self._updater.store_once(assignment.incarnation, self._starter.evictor.save)
        elif is_excluded:
            storage.leave_group()
        elif members is not None and agent.files_incarnation < members.incarnation:
            # The runtime resumes a framework or a task by itself, whereas a loop may first load the script's files.
            needs_files = members.source is not StateSource.MEMORY or self._integration == "Loop"
            storage.join_group(members, sm.get_group_rank(self._config, assignment), needs_files=needs_files)

    def _on_fenced(self, incarnation: int) -> None:
        """Kill the ranks. After a SIGTERM, a script might still overwrite the saves of its successor."""
        if self._agent.live and self._agent.incarnation < incarnation:
            message = f"the operator has begun start {incarnation} without this pod, which it cannot reach"
            code = int(ExitCode.STOPPED)
            self._fail_ranks(
                Failure(rank=0, local_rank=0, exit_code=code, failure_class=FailureClass.NODE, message=message)
            )

    async def _store_files(self, code: int) -> int:
        """Close the storage, and return the exit code. Only a result waits for longer than the grace period."""
        await asyncio.to_thread(self.flush_logs)
        is_result = code == ExitCode.DONE
        is_closed = await self._storage.close(
            self._config.stop_seconds, is_result=is_result, is_terminating=lambda: self._is_terminating
        )
        if is_result and not is_closed:
            code = ExitCode.STOPPED
            self._agent = replace(self._agent, state=AgentState.STOPPED, exit_code=code)
        elif is_result and (failure := self._storage.failure) is not None:
            logger.error("%s", failure.message)
            code = failure.exit_code
            if (assignment := self._agent.assignment) is not None:
                failure = replace(failure, rank=sm.get_group_rank(self._config, assignment) * self._processes)
            self._agent = replace(
                self._agent, state=AgentState.FAILED, failure=failure, failed_at=self._loop.time(), exit_code=code
            )
        self._notify_operator()
        return code

    # Setup

    def _open_storage(self, environment: Mapping[str, str]) -> PodStorage:
        callbacks = StorageCallbacks(
            on_change=self._on_storage_change,
            on_files_ready=lambda incarnation: self._handle(sm.FilesReady(incarnation)),
            on_fenced=self._on_fenced,
            list_killed=lambda: self._supervisor.list_killed(),
            has_trained=lambda: self._watchdog.stepped_at is not None,
        )
        return open_storage(self._worker, environment, callbacks)

    def _create_client(self) -> OperatorClient:
        # Imported late, so that the fork server is already importing torch, which every worker waits for.
        from disttrain_runtime.agent.reporting.operator_client import OperatorClient, OperatorEndpoint

        # Events are handled outside the client's task, which would swallow an exception from the state machine.
        def on_assignment(assignment: Assignment) -> None:
            self._loop.call_soon(self._on_assignment, assignment)
            self._loop.call_soon(self._command.on_assignment, assignment)
            self._loop.call_soon(self._update_preflight)

        def on_connection_change(connected: bool) -> None:
            self._loop.call_soon(self._handle, sm.ConnectionChanged(connected))

        endpoint = OperatorEndpoint(self._worker.operator_url, self._worker.operator_ca, self._paths.token_file)
        digest = compute_runtime_digest()
        return OperatorClient(
            endpoint,
            lambda: replace(self.report, runtime_digest=digest, live_peers=self._liveness.live_peers),
            on_assignment,
            on_connection_change,
        )

    def _is_healthy_but_disconnected(self) -> bool:
        return self._client is not None and self._client.is_unanswered and is_healthy(self.report)

    def _create_watchdog(self, *, has_gpus: bool) -> Watchdog:
        run = self._worker.run
        policy = HangPolicy(timeout=run.hang_timeout_seconds, spinning=has_gpus, scripts=run.entrypoint is None)
        callbacks = WatchdogCallbacks(self._output.write_stacks, self._on_rank_killed, self._on_stall)
        return Watchdog(policy, lambda: self._supervisor.ranks, callbacks, self._volume)

    def _build_standalone_assignment(self) -> Assignment:
        """Return the assignment that an operator would send to the only worker of a job."""
        members = Membership(
            incarnation=1,
            workers=1,
            processes_per_worker=self._processes,
            master_addr="127.0.0.1",
            master_port=master_port(1),
        )
        return Assignment(job_uid=self._worker.job_uid, incarnation=1, membership=members)

    # Events and actions

    def _on_assignment(self, assignment: Assignment) -> None:
        self._is_terminating |= assignment.stop is not None
        self._handle(sm.Assigned(assignment))
        self._announce_tolerated()

    def _announce_tolerated(self) -> None:
        """Pass `Assignment.tolerated` on to the ranks of its incarnation."""
        assignment = self._agent.assignment
        if self._config.standalone or assignment is None or assignment.incarnation != self._agent.incarnation:
            return
        self._tolerated.update(assignment.tolerated)
        self._tolerates_harmless |= assignment.tolerates_harmless
        for rank in self._supervisor.ranks:
            rank.heartbeat_page.set_tolerated(self._tolerated, tolerates_harmless=self._tolerates_harmless)

    def _handle(self, event: sm.AgentEvent) -> None:
        """Apply one event to the state machine and perform the resulting actions."""
        before = self._agent
        self._agent, actions = sm.transition(self._config, before, self._explain_event(event), self._loop.time())
        if self._agent.incarnation != before.incarnation:
            self._begin_incarnation()
        failure = self._agent.failure
        if failure is not None and failure != before.failure:
            log_failure(failure)
            self._gpu_health.check(("failure", self._agent.incarnation))
            self._pause_at_failure = self._watchdog.find_last_pause()
        self._supervisor.wait_for_descendants = self._agent.graceful and not self._runs_task
        if self._agent.graceful and not self._agent.killed and self._agent.stop_reason is sm.StopReason.STOP:
            self._stop_deadline = self._agent.kill_at or 0.0
            self._supervisor.announce_deadline(self._stop_deadline)
            if self._early_save is None:
                seconds = self._stop_deadline - self._loop.time()
                self._early_save = self._loop.create_task(
                    self._starter.evictor.save_during_stop(seconds, self._is_stop_late)
                )
        if before.stop_reason is None and self._agent.stop_reason is not None:
            self._watchdog.end_group(
                is_abandoned=self._agent.stop_reason is sm.StopReason.ABANDON and not self._agent.graceful
            )
            self._volume.request_probe()
        # A killed rank that a mount keeps from exiting no longer changes the memory.
        self._transfers.update(
            self._agent.assignment, may_ranks_write=bool(self._agent.live) and not self._agent.killed
        )
        for action in actions:
            self._perform(action)
        if self._agent.is_standby and not before.is_standby:
            self._exited_step = 0  # It says nothing about the group that this pod joins later.
            self._starter.evictor.leave_group().add_done_callback(lambda _: self._notify_operator(urgent=False))
        if before.live and not self._agent.live and not self._is_stopping():
            self._update_preflight()
        if self._agent != before:
            self._schedule_tick()
            self._notify_operator()
        self._update_storage()

    def _explain_event(self, event: sm.AgentEvent) -> sm.AgentEvent:
        if isinstance(event, sm.RankFailed | sm.RankExited) and event.failure is not None:
            return replace(event, failure=self._volume.explain_failure(event.failure))
        return event

    def _begin_incarnation(self) -> None:
        self._previous_step = self._exited_step
        self._tolerated.clear()
        self._tolerates_harmless = False
        self._rank_reports = self._rank_reports.next_incarnation()
        self._activity = None
        self._watchdog.begin_incarnation()  # First, so that a pending stack dump is filed under the old incarnation.
        self._output.incarnation = self._agent.incarnation
        if self._agent.state is AgentState.IDLE:
            logger.debug("start %d: waiting for the group", self._agent.incarnation)

    def _perform(self, action: sm.AgentAction) -> None:
        match action:
            case sm.StartRanks(members, group_rank):
                self._last_group = (members, group_rank)
                self._gpu_health.check(("start", members.incarnation))
                self._storage.begin_start()
                self._exited_step = 0
                self._activity = ActivityLog(self._loop.time())
                peers = self._agent.assignment.peers if self._agent.assignment is not None else ()
                self._watchdog.set_peers(peers)
                self._liveness.set_peers(peers)
                self._start_when_updated(members, group_rank)
            case sm.KillUnlessSaving(local_ranks):
                self._supervisor.kill(local_ranks - self._supervisor.saving_ranks)
            case sm.TerminateRanks(skip):
                logger.info("sending SIGTERM to the ranks")
                self._supervisor.terminate(skip)
            case sm.KillRanks():
                logger.warning("killing the ranks that have not exited in time")
                self._supervisor.kill()
            case sm.ExitAgent(code):
                if not self._exit_code.done():
                    self._exit_code.set_result(code)

    def _update_preflight(self) -> None:
        """Run a requested check once the old ranks have released their devices."""
        assignment = self._agent.assignment
        if assignment is not None and (assignment.preflight is None or not self._agent.live):
            self._preflight.on_assignment(assignment, has_snapshot=self._snapshot_memory.has_snapshot)

    def _schedule_tick(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        deadline = self._agent.next_deadline()
        self._timer = self._loop.call_at(deadline, self._tick) if deadline is not None else None

    def _tick(self) -> None:
        self._handle(sm.Tick(self._supervisor.pop_saved_bytes(), self._volume.may_be_blocking()))

    def _notify_operator(self, *, urgent: bool = True) -> None:
        if self._client is not None:
            self._client.notify_changed(urgent)

    def _is_stopping(self) -> bool:
        return self._agent.exit_code is not None or self._agent.stop_reason is not None

    def _is_stop_late(self) -> bool:
        return bool(self._agent.live) and not self._supervisor.saving_ranks

    def _is_running(self) -> bool:
        return self._agent.state is AgentState.RUNNING and not self._is_stopping()

    # Starting ranks

    def _use_code(self, code: Code) -> None:
        self._storage.replace_code(code.worker, code.environment)
        self._command.replace_command(code.worker, code.environment)
        self._preflight.use_environment(code.environment)
        self._processes = self._command.program.processes

    def _start_when_updated(self, members: Membership, group_rank: int) -> None:
        if self._is_stopping() or members.incarnation != self._agent.incarnation:
            return  # A stop or a newer incarnation came during the update.
        if (update := self._updater.find_prerequisite(members.revision, members.incarnation)) is not None:
            update.add_done_callback(lambda _: self._start_when_updated(members, group_rank))
            return
        if (failure := self._updater.failure) is not None:
            self._fail_ranks(replace(failure, rank=group_rank * self._processes))
            return
        if members.revision is not None:  # The operator knows only the number of ranks of the earlier command.
            members = replace(members, processes_per_worker=self._processes)
        self._output.is_refused = self._storage.create_refusal_check(members)
        members = self._command.begin_incarnation(members, group_rank)
        self._starter.start_when_ready(members, group_rank)

    def _start_launched_ranks(self, members: Membership, group_rank: int) -> None:
        self._agent = sm.record_live_ranks(self._agent, frozenset())
        self._starter.start_when_ready(members, group_rank)

    def _fail_ranks(self, failure: Failure) -> None:
        """Record a failure that concerns all ranks of the pod, and kill them."""
        live = self._agent.live
        self._supervisor.kill(live)  # First, because the failure of one rank sends SIGTERM to the others.
        events: list[sm.AgentEvent] = [sm.RankFailed(rank, failure) for rank in live]
        for event in events or [sm.RankExited(0, failure)]:
            self._handle(event)

    def _approve_start(self, members: Membership) -> bool:
        """Return whether the ranks may start, and record a failure if the command or the storage forbids that."""
        agent = self._agent
        if self._is_stopping() or not members.incarnation == agent.started_incarnation == agent.incarnation:
            return False  # A stop or a newer incarnation came during the wait.
        if agent.failure is not None:
            return False
        if refusal := self._command.refusal or self._storage.failure:
            self._fail_ranks(refusal)
            return False
        self._is_whole_group = members.workers == 1
        return True

    def _on_ranks_started(self, members: Membership, live: frozenset[int], failure: Failure | None) -> None:
        if members.source is StateSource.MEMORY or self._snapshot_memory.has_snapshot:
            self._watchdog.expect_snapshot()
        self._agent = sm.record_live_ranks(self._agent, live)
        if failure is not None:
            self._handle(sm.RankExited(failure.local_rank, failure))
            return
        self._announce_tolerated()
        logger.info("start %d: started %d of the group's ranks", members.incarnation, len(live))
        self._notify_operator()

    # Callbacks

    def _on_sigterm(self) -> None:
        self._is_terminating = True
        modes = {attached.recovery for attached in self._rank_reports.instrumentation.values()}
        is_managed = bool(modes - {RecoveryMode.RESTART})
        self._handle(sm.SigtermReceived(may_hand_over=is_managed and not self._is_whole_group))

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

    def _on_output_drained(self) -> None:
        """Resume reading from the ranks. This is called on the writer's thread."""
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self._supervisor.resume)

    def _on_rank_message(self, spec: RankSpec, event: RankEvent, body: RankBody) -> None:
        reports = self._rank_reports
        body = self._complete_message(body)
        self._rank_reports = reports.with_message(spec.local_rank, body)
        if isinstance(body, Progress):
            self._rank_reports = self._rank_reports.with_speed(reports.progress, self._loop.time())
            body = self._rank_reports.progress or body
            if reports.progress is None and self._activity is not None:
                self._activity = self._activity.with_first_step(self._loop.time())
        elif isinstance(body, Instrumentation):
            self._on_rank_mode(spec.local_rank, body)
        elif isinstance(body, Failure):
            rank_exit = RankExit(rank=spec.rank, local_rank=spec.local_rank, status=0, reported=body, step=reports.step)
            if (failure := classify_exit(rank_exit)) is not None:
                self._handle(sm.RankFailed(spec.local_rank, self._add_ended_rank(failure)))
        # The first step of a group is urgent, because it marks the end of a recovery.
        self._notify_operator(
            urgent=reports.progress is None or event not in (RankEvent.PROGRESS, RankEvent.METRICS, RankEvent.TIMES)
        )
        if self._storage.records_history_of(spec):
            self._history.record(body, self._agent.incarnation)

    def _complete_message(self, body: RankBody) -> RankBody:
        """Add to a rank's message the agent's own facts about the command."""
        if isinstance(body, Restore) and (launch := self._command.state) is not None:
            return number_training(body, self._rank_reports.restore, launch.completed)
        return apply_opt_out(body, self._command.program.worker.run) if isinstance(body, Instrumentation) else body

    def _on_rank_mode(self, local_rank: int, attached: Instrumentation) -> None:
        self._announce_tolerated()  # A command that was parked behind its launcher may have missed it.
        takes_snapshots = attached.recovery is RecoveryMode.MEMORY
        self._integration = attached.integration if takes_snapshots else self._integration
        self._handle(sm.RankModeChanged(local_rank, takes_snapshots))

    def _on_stall(self) -> None:
        if (stall := self._watchdog.stall) is not None:
            self._gpu_health.check(("stall", self._agent.incarnation, stall.step))
        self._activity = self._activity and self._activity.with_stall(self._watchdog.stall, self._loop.time())
        self._notify_operator()

    def _on_rank_killed(self, rank: RankProcess) -> None:
        """Report a SIGKILL at once, without waiting for the kernel to free the rank's memory."""
        if rank in self._supervisor.ranks and (failure := self._classify_exit(rank, -signal.SIGKILL)) is not None:
            self._on_rank_message(rank.spec, RankEvent.FAILURE, failure)

    def _on_rank_exit(self, rank: RankProcess, status: int) -> None:
        if rank.invalid_lines:
            logger.warning("invalid lines on the report socket of rank %d: %d", rank.spec.rank, rank.invalid_lines)
        failure = self._classify_exit(rank, status)
        self._exited_step = max(self._exited_step, _read_step(rank))
        self._rank_reports = self._rank_reports.without_failure(rank.spec.local_rank)
        if self._agent.stop_reason is sm.StopReason.STOP:
            self._rank_reports = self._rank_reports.with_last_step(rank.spec.local_rank, _read_step(rank))
        is_last = self._agent.live == {rank.spec.local_rank}
        if self._is_running():
            failure = self._command.judge_exit(failure, is_last=is_last)
            if failure is None:
                self._rank_reports = replace(self._rank_reports, finished_rank=None if is_last else rank.spec.rank)
            if failure is None and is_last and self._command.resume_command():
                self._agent = sm.record_live_ranks(self._agent, frozenset({0}))
                return
        # If this rank has caught its error and called `sys.exit`, the others have probably ended for the same reason.
        if failure is not None and not _has_ended(rank):
            failure = self._add_ended_rank(failure)
        self._handle(sm.RankExited(rank.spec.local_rank, failure))

    def _add_ended_rank(self, failure: Failure) -> Failure:
        for rank in self._supervisor.ranks:
            if _has_ended(rank) and rank.spec.rank != failure.rank:
                return replace(failure, ended_rank=rank.spec.rank)
        return replace(failure, ended_rank=self._rank_reports.finished_rank)

    def _classify_exit(self, rank: RankProcess, status: int) -> Failure | None:
        # The heartbeat's step is exact, or 0 before a group's first step. The reported step may be a second old.
        heartbeat = rank.heartbeat_page.read()
        return classify_exit(
            RankExit(
                rank=rank.spec.rank,
                local_rank=rank.spec.local_rank,
                status=status,
                stderr=rank.stderr,
                reported=self._rank_reports.failures.get(rank.spec.local_rank),
                oom_kills=self._memory.count_rank_kills(),
                memory_limit=self._memory.limit_bytes(),
                signalled=rank.signalled,
                step=(heartbeat.step if heartbeat is not None else 0) or self._rank_reports.step,
                program_state=heartbeat.exit_state if heartbeat is not None else ExitState.UNKNOWN,
            )
        )

    def _on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        """Exit if a callback has raised, because the agent's state can no longer be trusted."""
        error = context.get("exception")
        if "handle" not in context:  # A transport error, from which the operator client recovers.
            logger.warning("%s: %s", context.get("message"), error)
        elif not self._exit_code.done():
            self._exit_code.set_exception(error if isinstance(error, Exception) else RuntimeError(str(context)))
