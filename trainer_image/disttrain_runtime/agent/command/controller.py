"""Takes the place of the launchers that a job's command reaches, and checks the group that results.

The command starts as local rank 0. When it reaches a launcher, its process is parked: it keeps running, but is
no longer a rank. The launcher's training script becomes the agent's program, whose ranks are supervised and restarted
like the ranks of `python train.py`. When they have finished in all pods, the command is local rank 0 again and the
launcher returns. The state machine therefore sees only ranks.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from disttrain_contract.agent_protocol import Assignment, LaunchState, Membership
from disttrain_contract.env import InstrumentationLevel, WorkerEnv
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.launchers import PYTHON
from disttrain_contract.messages import Failure
from disttrain_contract.state_source import StateSource
from disttrain_contract.topology import rank_of
from disttrain_runtime.agent.command.group_check import ExpectedGroup, GroupCheck
from disttrain_runtime.agent.command.program import Program, decide_launch, name_script, plan_per_pod, plan_program
from disttrain_runtime.agent.command.server import CommandServer, Connection
from disttrain_runtime.agent.command.shims import create_shims
from disttrain_runtime.agent.launching.launch import build_rank_command
from disttrain_runtime.agent.ranks.cleanup import kill_processes
from disttrain_runtime.agent.ranks.rank_process import RankProcess
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from disttrain_runtime.instrumentation.launch import DIRECTORY_VARIABLE, SCRIPT_VARIABLE, SOCKET_VARIABLE, protocol
from disttrain_runtime.instrumentation.launch.protocol import Exit, GroupEvent, LaunchRequest, ProcessSettings, RunAlone
from disttrain_runtime.system import procfs

logger = logging.getLogger(__name__)

BARRIER_SECONDS = 300.0
"""How long a launcher whose ranks have finished waits for the ranks of the other pods. torchrun waits equally long."""
_EXIT_POLL_SECONDS = 0.01
_EXPLAINED_BY_GROUP = frozenset({FailureClass.CODE, FailureClass.NETWORK})
"""The failures that a wrong group may cause, such as a port that is already in use."""


@dataclass(frozen=True, slots=True)
class CommandCallbacks:
    """The agent's functions that the controller needs. The callbacks run on the event loop."""

    is_running: Callable[[], bool]
    """Returns whether the ranks of the current incarnation are started, and have neither failed nor been stopped."""
    use_program: Callable[[Program], None]
    """Makes a program the one whose ranks are started from now on."""
    start_ranks: Callable[[Membership, int], None]
    """Starts all ranks of the program in place of the parked command, given the group and this pod's position."""
    fail: Callable[[Failure], None]
    """Reports a failure and kills the ranks."""
    on_change: Callable[[], None]
    """Called when `CommandController.state` may have changed."""


@dataclass(frozen=True, slots=True)
class _Launch:
    """A launcher whose ranks the agent runs."""

    connection: Connection
    command: RankProcess
    name: str
    redirected: frozenset[int]
    """The descriptors, 1 and 2, that the shell has connected to something other than the pod's log."""


class CommandController:
    """Follows one pod's command through its launchers. Runs on the event loop.

    Args:
        worker: The pod's configuration.
        environment: The container's environment.
        processes: The number of ranks in the pod, unless a launcher asks for another.
        supervisor: Owns the processes.
        callbacks: The agent.
    """

    def __init__(
        self,
        worker: WorkerEnv,
        environment: Mapping[str, str],
        processes: int,
        supervisor: Supervisor,
        callbacks: CommandCallbacks,
    ) -> None:
        self._supervisor = supervisor
        self._callbacks = callbacks
        self._loop = asyncio.get_running_loop()
        self._server: CommandServer | None = None
        self._directory: Path | None = None
        self._processes = processes
        self._command = self._plan_command(worker, environment)
        self.program = self._command
        """The program that the agent starts now."""
        self._own_settings: ProcessSettings | None = None
        self._group: tuple[Membership, int] | None = None
        self._launch: _Launch | None = None
        self._waiting: tuple[Connection, asyncio.TimerHandle] | None = None
        """The launcher whose ranks have finished in this pod, and the timer that ends its wait for the other pods."""
        self._completed: list[str] = []
        """The script of each launcher that has finished since the command was started."""
        self._skipped = 0
        """The number of launchers at the start of the command that return at once, because the group is past them."""
        self._first_callers: dict[tuple[str, ...], RankProcess] = {}
        """For the program of each launcher that a rank has reached before it joined a group, the first such rank."""
        self._killed: set[int] = set()
        """The processes that `_restart_per_pod` has killed in this incarnation, whose messages may still arrive."""
        self._check: GroupCheck | None = None
        self._check_timer: asyncio.TimerHandle | None = None
        self._has_absent_rank = False

    @property
    def state(self) -> LaunchState | None:
        """The state by which the operator keeps the pods at one launcher, and notices a group that cannot form."""
        if self._server is None:
            return None
        return LaunchState(
            completed=len(self._completed),
            is_active=self._launch is not None,
            is_waiting=self._waiting is not None,
            must_rerun=self._must_rerun,
            processes=self.program.processes,
            is_joining=self._check is not None and self._check.is_joining,
            has_absent_rank=self._has_absent_rank,
        )

    @property
    def _must_rerun(self) -> bool:
        # A pod that has skipped launchers lacks the files that they write outside the volume.
        return self._command.reads_state or self._skipped > 0

    @property
    def refusal(self) -> Failure | None:
        """The failure of a command that must not be started."""
        return self._build_failure(self._command.problem) if self._command.problem else None

    def begin_incarnation(self, members: Membership, group_rank: int) -> Membership:
        """Choose between the active launcher's ranks and a new start of the command, and return the group to start."""
        self._group = (members, group_rank)
        self._first_callers.clear()
        self._killed.clear()
        self._has_absent_rank = False
        is_elsewhere = members.completed_launches != len(self._completed)
        if self._launch and (is_elsewhere or (self._must_rerun and members.source is not StateSource.MEMORY)):
            logger.info("the command starts again from the top")
            self._end_launch()
        if self._launch is None:
            self._release_launcher(ExitCode.STOPPED)
            self._completed = []
            self._skipped = members.completed_launches
            self._use_command()
        self._begin_check(has_trained=False)
        return self._resize(members)

    def replace_command(self, worker: WorkerEnv, environment: Mapping[str, str]) -> None:
        """Start an updated command from its top in the next incarnation. No rank may be running."""
        self._end_launch()
        self._restore_own_settings()
        self.program = self._command = self._plan_command(worker, environment)
        self._callbacks.use_program(self._command)

    def on_assignment(self, assignment: Assignment) -> None:
        """Let the waiting launcher return, once the operator has seen its ranks finish in all pods."""
        is_current = self._group is not None and assignment.incarnation == self._group[0].incarnation
        if is_current and assignment.finished_launches >= len(self._completed):
            self._release_launcher()

    def judge_exit(self, failure: Failure | None, *, is_last: bool) -> Failure | None:
        """Return the failure of a rank that has exited by itself, given the groups that the pod has formed."""
        if self._server is None or self._check is None:
            return failure
        self._server.poll()
        problem = self._check.find_problem_at_exit(has_failed=failure is not None)
        if failure is None and not self._check.has_joined and not self._check.has_trained:
            self._has_absent_rank = True
            self._callbacks.on_change()
        applies = is_last if failure is None else failure.failure_class in _EXPLAINED_BY_GROUP
        if problem is None or not applies:
            return failure
        return replace(self._build_failure(problem), traceback=failure.traceback if failure is not None else "")

    def resume_command(self) -> bool:
        """Make the parked command a rank again, because its ranks have finished. Return False if there is none."""
        launch = self._launch
        self._launch = None
        if launch is None or self._group is None:
            return False
        self._supervisor.unpark(launch.command)
        self._completed.append(name_script(build_rank_command(self.program.worker.run)))
        self._use_command()
        self._begin_check(has_trained=self._check is not None and self._check.has_trained, keeps_group=True)
        self._waiting = launch.connection, self._loop.call_later(BARRIER_SECONDS, self._release_launcher)
        if self._group[0].workers == 1:
            self._release_launcher()
        self._callbacks.on_change()
        return True

    def redirect_output(self, rank: RankProcess, fd: int, data: bytes) -> bool:
        """Pass a rank's output to the launcher if the shell has redirected descriptor `fd`. Return whether it has."""
        launch = self._launch
        if launch is None or fd not in launch.redirected or rank is launch.command:
            return False
        launch.connection.send(protocol.Output(fd, data.decode("latin-1")))
        if launch.connection.is_full:
            self._supervisor.pause()
        return True

    async def close(self, code: int, deadline: float) -> None:
        """Stop a parked command with SIGTERM, and let it run its traps and flush its output until `deadline`."""
        launch = self._launch
        self._launch = None
        if launch is not None:
            self._supervisor.unpark(launch.command)
            self._supervisor.wait_for_descendants = True
            launch.connection.close(Exit(code))
            launch.command.terminate()
            while self._supervisor.is_supervised(launch.command) and self._loop.time() < deadline:
                await asyncio.sleep(_EXIT_POLL_SECONDS)
            self._supervisor.kill()
        if self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)

    def _on_command_exit(self, command: RankProcess) -> None:
        """Handle the exit of a parked command, which should have waited for its launcher."""
        if self._launch is not None and self._launch.command is command:
            self._interrupt(self._launch, "the command exited; if it runs the launcher in the background, add `wait`")

    # Setup

    def _plan_command(self, worker: WorkerEnv, environment: Mapping[str, str]) -> Program:
        command = plan_program(worker, environment, self._processes)
        if worker.run.entrypoint is not None or worker.run.instrumentation == InstrumentationLevel.NONE:
            return command
        return replace(command, environment={**command.environment, **self._listen(command)})

    def _listen(self, command: Program) -> dict[str, str]:
        """Open the socket and the shared directory, and return the variables through which processes find them."""
        self._server = self._server or CommandServer(self._on_message)
        variables = {SOCKET_VARIABLE: self._server.name}
        if command.script is not None:
            variables[SCRIPT_VARIABLE] = command.script
        if command.runs_per_pod or not PYTHON.fullmatch(Path(build_rank_command(command.worker.run)[0]).name):
            with suppress(OSError):  # Without a writable directory, only the shims and the lock for pip are missing.
                self._directory = self._directory or Path(tempfile.mkdtemp(prefix="disttrain-"))
                variables[DIRECTORY_VARIABLE] = str(self._directory)
                shutil.rmtree(self._directory / "bin", ignore_errors=True)  # It is there after an update.
                variables |= create_shims(self._directory / "bin", command.environment)
        return variables

    def _restore_own_settings(self) -> None:
        if self.program is not self._command:
            assert self._own_settings is not None
            with suppress(OSError, ValueError):
                self._own_settings.apply()

    def _use_command(self) -> None:
        if self.program is not self._command:
            self._restore_own_settings()
            self.program = self._command
            self._callbacks.use_program(self._command)

    def _resize(self, members: Membership) -> Membership:
        is_launched = self.program is not self._command
        return replace(members, processes_per_worker=self.program.processes) if is_launched else members

    # Launchers

    def _on_message(self, connection: Connection, message: protocol.Message) -> None:
        if isinstance(message, LaunchRequest | GroupEvent) and message.pid in self._killed:
            connection.close()
            return
        if isinstance(message, LaunchRequest):
            self._on_launch_request(connection, message)
            return
        connection.close()
        if isinstance(message, GroupEvent) and self._check is not None:
            self._check.record(message, self._loop.time())
            self._schedule_check()
            self._callbacks.on_change()

    def _on_launch_request(self, connection: Connection, request: LaunchRequest) -> None:
        if self._launch is not None:
            self._on_further_launcher(self._launch, connection, request)
            return
        if self._group is None or not self._callbacks.is_running() or not self._supervisor.ranks:
            connection.close(Exit(ExitCode.STOPPED))
            return
        per_pod = plan_per_pod(self._command, request)
        if per_pod is not None and self._is_job_launcher(request):
            self._restart_per_pod(per_pod, request)
            connection.close(Exit(ExitCode.STOPPED))
            return
        decision = decide_launch(self._command, request, self._group[0].workers, self._completed)
        if isinstance(decision, RunAlone):
            connection.close(decision)
        elif isinstance(decision, str):
            self._callbacks.fail(self._build_failure(decision))
        elif len(self._completed) < self._skipped:
            logger.info("skipping `%s`, which the other workers have completed", request.call.corrected)
            self._completed.append(name_script(request.argv))
            connection.close(Exit(ExitCode.DONE))
        else:
            self._begin_launch(connection, request, decision)

    def _is_job_launcher(self, request: LaunchRequest) -> bool:
        """Return whether a launcher that one of several ranks has reached is meant to start the job's ranks.

        That is so if it spans several nodes, or if another rank has reached it too. One rank alone may run a helper.
        """
        ranks = self._supervisor.ranks
        caller = next((rank for rank in ranks if request.pid in (rank.pid, *procfs.list_descendants(rank.pid))), None)
        if caller is None or len(ranks) == 1 or self._check is None or self._check.has_joined:
            return False
        first = self._first_callers.setdefault(request.argv, caller)
        return (request.call.size.max_nodes or 1) > 1 or first is not caller

    def _restart_per_pod(self, command: Program, request: LaunchRequest) -> None:
        """Kill the copies of the command and whatever their launchers have started, and start it once instead."""
        assert self._group is not None
        logger.info("the command starts %s by itself, so it starts again and runs once in this pod", request.call.name)
        for copy in self._supervisor.ranks:
            processes = {copy.pid, *procfs.list_descendants(copy.pid)}
            self._killed |= processes
            self._supervisor.park(copy, lambda _: None)
            self._supervisor.kill_parked(copy)
            kill_processes(processes.copy)  # A launcher gives its ranks sessions of their own.
        self.program = self._command = command
        self._callbacks.use_program(command)
        self._begin_check(has_trained=False)
        self._callbacks.start_ranks(*self._group)

    def _on_further_launcher(self, launch: _Launch, connection: Connection, request: LaunchRequest) -> None:
        """Let a launcher that a rank has started run by itself. One that the command has started is a mistake."""
        if request.call.size.max_nodes == 1 or request.pid not in procfs.list_descendants(launch.command.pid):
            connection.close(RunAlone())
            return
        message = "the command runs two launchers at the same time, but a job has one group. Run one after the other"
        self._callbacks.fail(self._build_failure(message))

    def _begin_launch(self, connection: Connection, request: LaunchRequest, program: Program) -> None:
        assert self._group is not None
        try:
            self._own_settings = self._own_settings or ProcessSettings.capture()
            request.settings.apply()  # The fork server and the ranks inherit them from the agent.
        except (OSError, ValueError) as error:
            message = f"the ranks cannot get the directory and the limits of {request.call.name}: {error}"
            self._callbacks.fail(self._build_failure(message))
            return
        (members, group_rank) = self._group
        command = self._supervisor.ranks[0]
        redirected = {fd for fd, inode in enumerate(request.outputs, start=1) if inode not in command.output_inodes}
        launch = self._launch = _Launch(connection, command, request.call.name, frozenset(redirected))
        connection.on_end = lambda: self._interrupt(launch, "it received a signal from outside the agent")
        connection.on_drained = self._supervisor.resume
        self._supervisor.park(command, self._on_command_exit)
        logger.info(
            "the command has reached %s; the agent runs its ranks, %d in this pod", launch.name, program.processes
        )
        self.program = replace(program, environment=self._remove_command_hooks(program.environment))
        self._callbacks.use_program(self.program)
        self._has_absent_rank = False
        self._begin_check(has_trained=False)
        self._callbacks.start_ranks(self._resize(members), group_rank)
        self._callbacks.on_change()

    def _remove_command_hooks(self, environment: Mapping[str, str]) -> Mapping[str, str]:
        kept = {name: value for name, value in environment.items() if name != SCRIPT_VARIABLE}
        if self._directory is None or "PATH" not in kept:
            return kept
        entries = (entry for entry in kept["PATH"].split(os.pathsep) if entry != str(self._directory / "bin"))
        return kept | {"PATH": os.pathsep.join(entries)}

    def _interrupt(self, launch: _Launch, cause: str) -> None:
        """Fail ranks whose launcher is gone. The rest of the line might otherwise turn that into a success."""
        if launch is self._launch:
            self._end_launch()
            message = f"{launch.name} ended before its ranks had finished: {cause}"
            self._callbacks.fail(replace(self._build_failure(message), exit_code=1, failure_class=FailureClass.CODE))

    def _end_launch(self) -> None:
        launch = self._launch
        self._launch = None
        if launch is not None:
            self._supervisor.kill_parked(launch.command)
            launch.connection.close()

    def _release_launcher(self, code: int = ExitCode.DONE) -> None:
        waiting = self._waiting
        self._waiting = None
        if waiting is not None:
            waiting[0].close(Exit(code))
            waiting[1].cancel()
            self._has_absent_rank = False
            self._callbacks.on_change()

    # The check of the group

    def _begin_check(self, *, has_trained: bool, keeps_group: bool = False) -> None:
        run = self._command.worker.run
        if self._group is None or self._server is None or run.independent_workers:
            return
        program = self.program
        has_joined = keeps_group and self._check is not None and self._check.has_joined
        expected = ExpectedGroup(
            workers=self._group[0].workers,
            processes=self._resize(self._group[0]).processes_per_worker,
            runs_per_pod=program.runs_per_pod,
            has_any_processes=program.runs_per_pod and not program.is_guessed and run.processes_per_worker is None,
        )
        self._check = GroupCheck(expected, has_trained=has_trained)
        self._check.has_joined = has_joined

    def _schedule_check(self) -> None:
        assert self._check is not None
        self._loop.call_soon(self._run_check)
        if self._check_timer is not None:
            self._check_timer.cancel()
        if (deadline := self._check.next_deadline) is not None:
            self._check_timer = self._loop.call_at(deadline + _EXIT_POLL_SECONDS, self._run_check)

    def _run_check(self) -> None:
        if self._check is None or not self._callbacks.is_running():
            return
        if problem := self._check.find_problem(self._loop.time(), lambda pid: not procfs.is_exiting(pid)):
            self._callbacks.fail(self._build_failure(problem))

    def _build_failure(self, message: str) -> Failure:
        first_rank = rank_of(self._group[1], 0, self.program.processes) if self._group is not None else 0
        return Failure(
            rank=first_rank,
            local_rank=0,
            exit_code=int(ExitCode.USER_ERROR),
            failure_class=FailureClass.LAUNCH,
            message=message,
        )
