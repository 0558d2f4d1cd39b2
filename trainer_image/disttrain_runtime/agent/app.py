"""The agent's event loop, which connects the pure state machine to processes, the operator and the log.

Assignments, rank messages, process exits, signals and timers all become events. `MachineRunner` passes each event to
`state_machine.transition`, and `App._on_transition` performs the resulting actions.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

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
from disttrain_contract.messages import Failure, RecoveryMode
from disttrain_contract.stall import Stall
from disttrain_contract.state_source import StateSource
from disttrain_contract.topology import master_port
from disttrain_runtime.agent import state_machine as sm
from disttrain_runtime.agent.command.controller import CommandCallbacks, CommandController
from disttrain_runtime.agent.gpu_health import GpuHealth
from disttrain_runtime.agent.launching.host_network import build_interface_env, reserve_port_block
from disttrain_runtime.agent.launching.launch import find_interpreter, get_job_directory
from disttrain_runtime.agent.machine_runner import MachineRunner
from disttrain_runtime.agent.preflight import PreflightRunner
from disttrain_runtime.agent.preparation.update import Code, CodeUpdater
from disttrain_runtime.agent.ranks.group_starter import GroupStarter, StartCallbacks
from disttrain_runtime.agent.ranks.rank_events import RankEventHandler
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory, sample_anonymous_memory
from disttrain_runtime.agent.ranks.snapshot_transfer import SnapshotTransfers
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from disttrain_runtime.agent.reporting.history import HistoryWriter
from disttrain_runtime.agent.reporting.operator_link import OperatorLink
from disttrain_runtime.agent.reporting.output import PodOutput, log_failure
from disttrain_runtime.agent.reporting.reports import build_report
from disttrain_runtime.agent.reporting.termination import write_termination_message
from disttrain_runtime.agent.storage import open_storage
from disttrain_runtime.agent.storage.interface import PodStorage, StorageCallbacks
from disttrain_runtime.agent.watchdog.detection import HangPolicy
from disttrain_runtime.agent.watchdog.monitor import Watchdog, WatchdogCallbacks
from disttrain_runtime.checkpoint.step_rows import StepRowWriter
from disttrain_runtime.system.devices import count_visible_gpus, resolve_processes_per_worker
from disttrain_runtime.system.memory import MemoryMonitor, find_memory_cgroup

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


def _build_standalone_assignment(job_uid: str, processes: int) -> Assignment:
    """Return the assignment that an operator would send to the only worker of a job."""
    members = Membership(
        incarnation=1,
        workers=1,
        processes_per_worker=processes,
        master_addr="127.0.0.1",
        master_port=master_port(1),
    )
    return Assignment(job_uid=job_uid, incarnation=1, membership=members)


class App:
    """The running agent. Create it on the event loop of the main thread."""

    def __init__(self, worker: WorkerEnv, pod_paths: PodPaths, environment: Mapping[str, str]) -> None:
        self._worker = worker
        self._paths = pod_paths
        self._operator = OperatorLink(worker, pod_paths.token_file, lambda: self.report)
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
            Code(worker, environment), pod_paths.revision_file, self._use_code, self._operator.notify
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
        self._machine = MachineRunner(
            self._config, self._volume, lambda: self._supervisor.pop_saved_bytes(), self._on_transition
        )
        self._pause_at_failure: Stall | None = None
        self._exit_code: asyncio.Future[int] = self._loop.create_future()
        self._last_group: tuple[Membership, int] | None = None
        self._is_terminating = self._is_whole_group = False

        self._output = PodOutput(
            get_job_directory(worker),
            worker.worker_index,
            lambda: self._ranks.on_output_drained(),
            worker.run.log_format,
        )
        self._output.capture_logging()
        self._history = HistoryWriter(get_job_directory(worker), worker.job_uid, runs_task=self._runs_task)
        gpus = count_visible_gpus(environment)
        self._processes = resolve_processes_per_worker(worker.run.processes_per_worker, gpus)
        self._memory = MemoryMonitor(find_memory_cgroup())
        self._ranks = RankEventHandler(
            self._machine, self._operator, self._storage, self._output, self._history, self._memory
        )
        self._snapshot_memory = SnapshotMemory()
        self._supervisor = Supervisor(
            self._ranks.listener, self._ranks.on_rank_exit, init=True, snapshot_memory=self._snapshot_memory
        )
        start_callbacks = StartCallbacks(self._approve_start, self._on_ranks_started, self._operator.notify)
        self._starter = GroupStarter(
            self._supervisor, self._storage, self._memory, self._snapshot_memory, start_callbacks
        )
        command_callbacks = CommandCallbacks(
            lambda: self._agent.is_running,
            self._starter.use_program,
            self._start_launched_ranks,
            self._fail_ranks,
            self._operator.notify,
        )
        self._command = CommandController(worker, environment, self._processes, self._supervisor, command_callbacks)
        self._ranks.attach(self._supervisor, self._command)
        self._processes = self._command.program.processes  # A torchrun command may ask for another number.
        self._preflight = PreflightRunner(
            find_interpreter(self._command.program.worker.run), environment, self._memory, self._operator.notify
        )
        self._stop_deadline = 0.0
        self._early_save: asyncio.Task[None] | None = None
        self._transfers = SnapshotTransfers(self._snapshot_memory, self._starter.evictor.save, self._operator.notify)
        self._starter.use_program(self._command.program)
        self._watchdog = self._create_watchdog(has_gpus=gpus > 0)
        self._gpu_health = GpuHealth(
            environment, self._supervisor.spare, lambda: self._watchdog.stepped_at, self._operator.notify
        )
        if not self._config.standalone:
            self._operator.create_client(
                (self._on_assignment, self._command.on_assignment, lambda _: self._update_preflight()),
                lambda connected: self._machine.handle(sm.ConnectionChanged(connected)),
            )

    @property
    def _agent(self) -> sm.AgentSnapshot:
        return self._machine.snapshot

    @property
    def report(self) -> Report:
        """The pod's complete current state."""
        stall = self._watchdog.stall
        waiting = self._watchdog.waiting
        report = build_report(self._agent, self._ranks.reports, self._processes, self._loop.time(), stall, waiting)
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
            report, inputs=self._inputs, preflight=self._preflight.report, previous_step=self._ranks.previous_step
        )
        report = replace(report, stored_step=self._starter.evictor.stored_step, device_fault=self._gpu_health.fault)
        report = self._storage.complete_report(report)
        if self._ranks.activity is not None:
            activity = self._ranks.activity.describe(report, self._watchdog.stepped_at, self._loop.time())
            report = replace(report, activity=activity)
        return report

    async def run(self, early_signals: Sequence[int] = ()) -> int:
        """Run until the pod is done, and return the exit code. `early_signals` arrived before this call."""
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._on_sigterm)
        self._loop.set_exception_handler(self._on_loop_error)
        self._storage.start()
        self._operator.start()
        if early_signals:
            self._machine.handle(sm.SigtermReceived())
        elif self._config.standalone:
            self._on_assignment(_build_standalone_assignment(self._worker.job_uid, self._processes))
        sampling = asyncio.create_task(sample_anonymous_memory(lambda: self._supervisor.ranks))
        watching = asyncio.create_task(self._updater.watch_config_map())
        code = await self._exit_code
        watching.cancel()
        sampling.cancel()
        logger.info("exiting: %s, %s", self._agent.state, describe(code))
        self._operator.begin_exit()
        if not self._storage.needs_close or code != ExitCode.DONE:  # A result counts only once it is stored.
            write_termination_message(self.report, self._paths.termination_log)
        self._watchdog.close()
        self._starter.close()
        await self._command.close(code, max(self._stop_deadline, self._loop.time() + COMMAND_EXIT_SECONDS))
        self._supervisor.kill_orphans()
        if self._agent.state is AgentState.FINISHED:
            await self._storage.record_success(self._last_group, self._ranks.reports.checkpoint_problem)
        await self._starter.evictor.save(self._config.stop_seconds)
        if self._starter.evictor.stored_step:
            write_termination_message(self.report, self._paths.termination_log)
            self._operator.notify()
        if self._storage.needs_close:
            code = await self._store_files(code)
            write_termination_message(self.report, self._paths.termination_log)
        await self._operator.close(FLUSH_SECONDS)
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
        self._operator.notify(urgent=urgent)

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
        if self._agent.is_stopping:
            return
        if agent.live:
            if storage.failure is not None and self._agent.is_running:
                self._fail_ranks(storage.failure)
        elif assignment.is_held:
            self._updater.store_once(assignment.incarnation, self._starter.evictor.save)
        elif is_excluded:
            storage.leave_group()
        elif members is not None and agent.files_incarnation < members.incarnation:
            # The runtime resumes a framework or a task by itself, whereas a loop may first load the script's files.
            needs_files = members.source is not StateSource.MEMORY or self._ranks.integration == "Loop"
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
            self._machine.snapshot = replace(self._agent, state=AgentState.STOPPED, exit_code=code)
        elif is_result and (failure := self._storage.failure) is not None:
            logger.error("%s", failure.message)
            code = failure.exit_code
            if (assignment := self._agent.assignment) is not None:
                failure = replace(failure, rank=sm.get_group_rank(self._config, assignment) * self._processes)
            self._machine.snapshot = replace(
                self._agent, state=AgentState.FAILED, failure=failure, failed_at=self._loop.time(), exit_code=code
            )
        self._operator.notify()
        return code

    # Setup

    def _open_storage(self, environment: Mapping[str, str]) -> PodStorage:
        callbacks = StorageCallbacks(
            on_change=self._on_storage_change,
            on_files_ready=lambda incarnation: self._machine.handle(sm.FilesReady(incarnation)),
            on_fenced=self._on_fenced,
            list_killed=lambda: self._supervisor.list_killed(),
            has_trained=lambda: self._watchdog.stepped_at is not None,
        )
        return open_storage(self._worker, environment, callbacks)

    def _create_watchdog(self, *, has_gpus: bool) -> Watchdog:
        run = self._worker.run
        policy = HangPolicy(timeout=run.hang_timeout_seconds, spinning=has_gpus, scripts=run.entrypoint is None)
        callbacks = WatchdogCallbacks(self._output.write_stacks, self._ranks.on_rank_killed, self._on_stall)
        return Watchdog(policy, lambda: self._supervisor.ranks, callbacks, self._volume)

    # Events and actions

    def _on_assignment(self, assignment: Assignment) -> None:
        self._is_terminating |= assignment.stop is not None
        self._machine.handle(sm.Assigned(assignment))
        self._ranks.announce_tolerated()

    def _on_transition(self, before: sm.AgentSnapshot, actions: Sequence[sm.AgentAction]) -> None:
        """Let the parts follow the new state of the state machine, and perform its actions."""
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
            self._ranks.exited_step = 0  # It says nothing about the group that this pod joins later.
            self._starter.evictor.leave_group().add_done_callback(lambda _: self._operator.notify(urgent=False))
        if before.live and not self._agent.live and not self._agent.is_stopping:
            self._update_preflight()
        if self._agent != before:
            self._operator.notify()
        self._update_storage()

    def _begin_incarnation(self) -> None:
        self._ranks.begin_incarnation()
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
                self._ranks.begin_start()
                peers = self._agent.assignment.peers if self._agent.assignment is not None else ()
                self._watchdog.set_peers(peers)
                self._operator.liveness.set_peers(peers)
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

    def _is_stop_late(self) -> bool:
        return bool(self._agent.live) and not self._supervisor.saving_ranks

    # Starting ranks

    def _use_code(self, code: Code) -> None:
        self._storage.replace_code(code.worker, code.environment)
        self._command.replace_command(code.worker, code.environment)
        self._preflight.use_environment(code.environment)
        self._processes = self._command.program.processes

    def _start_when_updated(self, members: Membership, group_rank: int) -> None:
        if self._agent.is_stopping or members.incarnation != self._agent.incarnation:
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
        self._machine.record_live_ranks(frozenset())
        self._starter.start_when_ready(members, group_rank)

    def _fail_ranks(self, failure: Failure) -> None:
        """Record a failure that concerns all ranks of the pod, and kill them."""
        live = self._agent.live
        self._supervisor.kill(live)  # First, because the failure of one rank sends SIGTERM to the others.
        events: list[sm.AgentEvent] = [sm.RankFailed(rank, failure) for rank in live]
        for event in events or [sm.RankExited(0, failure)]:
            self._machine.handle(event)

    def _approve_start(self, members: Membership) -> bool:
        """Return whether the ranks may start, and record a failure if the command or the storage forbids that."""
        agent = self._agent
        if agent.is_stopping or not members.incarnation == agent.started_incarnation == agent.incarnation:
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
        self._machine.record_live_ranks(live)
        if failure is not None:
            self._machine.handle(sm.RankExited(failure.local_rank, failure))
            return
        self._ranks.announce_tolerated()
        logger.info("start %d: started %d of the group's ranks", members.incarnation, len(live))
        self._operator.notify()

    # Callbacks

    def _on_sigterm(self) -> None:
        self._is_terminating = True
        modes = {attached.recovery for attached in self._ranks.reports.instrumentation.values()}
        is_managed = bool(modes - {RecoveryMode.RESTART})
        self._machine.handle(sm.SigtermReceived(may_hand_over=is_managed and not self._is_whole_group))

    def _on_stall(self) -> None:
        if (stall := self._watchdog.stall) is not None:
            self._gpu_health.check(("stall", self._agent.incarnation, stall.step))
        if (activity := self._ranks.activity) is not None:
            self._ranks.activity = activity.with_stall(self._watchdog.stall, self._loop.time())
        self._operator.notify()

    def _on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        """Exit if a callback has raised, because the agent's state can no longer be trusted."""
        error = context.get("exception")
        if "handle" not in context:  # A transport error, from which the operator client recovers.
            logger.warning("%s: %s", context.get("message"), error)
        elif not self._exit_code.done():
            self._exit_code.set_exception(error if isinstance(error, Exception) else RuntimeError(str(context)))
