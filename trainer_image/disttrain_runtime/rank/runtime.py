"""This process as a rank of a job: its configuration, its process group and its connection to the agent.

`TrainingSession` uses `RankRuntime` to leave a group that has failed, and to wait until the next one can start. The
main thread may be blocked in a collective when the agent announces a newer incarnation, so the thread of the
`ControlChannel` calls back into this module to abort the group's sockets. NCCL raises nothing when a peer or a link
fails, so on a GPU a second thread watches for that.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from types import FrameType
from typing import NoReturn

import torch
import torch.distributed as dist

from disttrain_contract import env
from disttrain_contract import env as contract
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import SECONDARY_CLASSES
from disttrain_contract.messages import Failure
from disttrain_contract.stall import Phase
from disttrain_runtime.config import RankInfo, WorkerConfig, reload_config
from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.group import MONITOR_SECONDS, Group, abort_group, leave_group
from disttrain_runtime.distributed.rendezvous import form_group
from disttrain_runtime.distributed.results import PEER_LOST, RESULTS, find_backend_error
from disttrain_runtime.errors import PeerGoneError, RecoveryError, TaskError, classify_failure, is_peer_failure
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.rank.control import ControlChannel, is_control_socket
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.nccl import configure_nccl_for_recovery
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.system.process import process_name, set_process_name
from disttrain_runtime.system.versions import describe_old_torch

_STEP_PHASES = frozenset(
    {Phase.LOADING, Phase.SYNCHRONIZING, Phase.FORWARD, Phase.BACKWARD, Phase.UPDATING, Phase.EXCHANGING}
)
"""The phases in which GPU collectives are not waited for one by one."""


class RankRuntime:
    """The services that one rank needs for its process group.

    Attributes:
        config: The configuration of the current incarnation. That of a spare is replaced at its promotion.
        sockets: The sockets of the current group, or None before it forms and after it is left.
        stop_requested: Whether SIGTERM has arrived since `handle_sigterm`.
        on_blocked: Called repeatedly on the control thread while all ranks must restart and a step still waits for an
            aborted collective, unless the script has installed a SIGTERM handler since `handle_sigterm`.
    """

    def __init__(
        self,
        config: WorkerConfig,
        heartbeat: Heartbeat,
        clock: Callable[[], float] = time.monotonic,
        *,
        prints_failures: bool = False,
    ) -> None:
        """Start listening to the agent, if there is one and the job recovers from memory.

        Args:
            config: The configuration that the process was started with.
            heartbeat: Where the rank records its step and phase for the agent.
            clock: Returns monotonic seconds.
            prints_failures: Whether `report_failure` prints the traceback, for callers that exit without raising.
        """
        self.config = config
        self.heartbeat = heartbeat
        self.clock = clock
        self.reporter = Reporter(config.report_fd, clock)
        self.checks = RecoveryChecks(self.reporter, require_exact=config.run.require_exact)
        self.sockets: GroupSockets | None = None
        self.stop_requested = False
        self.on_blocked: Callable[[], None] = lambda: None
        self._prints_failures = prints_failures
        self._exit_code: int | None = None
        self._is_finished = False
        self._aborted_sockets: GroupSockets | None = None
        # Held from the decision to abort until the abort is done, so that it never hits the sockets of the next group.
        self._abort_lock = threading.Lock()
        self._has_left_group = False
        self._last_position = heartbeat.at
        self._world: Callable[[], object] = lambda: None
        self._is_monitoring = False
        self._nccl_error = ""
        self._control: ControlChannel | None = None
        fd = config.report_fd
        if fd is not None and config.run.recovers_from_memory and is_control_socket(fd):
            self._control = ControlChannel(fd, self._abort_if_idle, self._abort_if_peer_lost)
            self._control.start()

    @property
    def is_supervised(self) -> bool:
        """Whether an agent tells this process when its group is replaced."""
        return self._control is not None

    @property
    def shard_files(self) -> list[str]:
        """The agent's files for `PodMemory`, or an empty list if this rank may not recover from memory."""
        paths = os.environ.get(env.SHARD_FILES, "").split(os.pathsep)
        is_allowed = self._control is not None and self.config.run.launch != env.LaunchMode.PER_POD
        return paths if is_allowed and all(os.access(path, os.W_OK) for path in paths) else []

    @property
    def must_restart(self) -> bool:
        """Whether the agent has announced that all ranks restart, after a survivor has saved its state."""
        return self._control is not None and self._control.must_restart

    @property
    def is_stopping_pod(self) -> bool:
        """Whether this rank was asked to stop for another reason than a restart of all ranks."""
        return self.stop_requested and not self.must_restart

    def is_superseded(self) -> bool:
        """Return whether the agent has announced a newer incarnation than the current one."""
        return self._control is not None and self._control.has_newer_than(self.config.identity.incarnation)

    def is_aborted(self) -> bool:
        """Return whether the sockets of the current group were aborted, so that the step cannot complete."""
        return self.sockets is not None and self._aborted_sockets is self.sockets

    def protect_results(self) -> AbstractContextManager[None]:
        """Return the context in which to train, so that an aborted GPU collective raises `PeerGoneError`."""
        if not torch.cuda.is_available() or describe_old_torch(torch.__version__, "") is not None:
            return nullcontext()
        return RESULTS.protect(lambda: self.heartbeat.phase in _STEP_PHASES, self._has_lost_peer)

    def handle_sigterm(self) -> None:
        """Turn SIGTERM into a request to stop at the next sync point.

        Call this only once there is a group. Before that, the default action loses nothing, whereas a Python handler
        cannot run while the process waits inside torch.
        """
        signal.signal(signal.SIGTERM, self._request_stop)

    def _request_stop(self, number: int, frame: FrameType | None) -> None:
        self.stop_requested = True

    def form_group(self, form: Callable[[RankInfo, Callable[[], bool]], Group] = form_group) -> Group:
        """Rendezvous with the other ranks and initialize the default process group. Collective.

        Args:
            form: Creates the group, like `rendezvous.form_group`.

        Raises:
            PeerGoneError: The group was superseded, or this rank was asked to stop, before all ranks had joined.
        """
        if self.is_supervised:
            configure_nccl_for_recovery()
        self.heartbeat.begin()
        sockets = GroupSockets()
        self._set_sockets(sockets)
        self.heartbeat.enter(Phase.RENDEZVOUS)
        group = form(self.config.rank_info, self.is_cancelled)
        with self._abort_lock:
            sockets.record_peers()
        if torch.cuda.is_available():
            self._world = weakref.ref(dist.group.WORLD)
            self._start_monitor()
        self.heartbeat.enter(Phase.STARTING)
        if self.is_cancelled():  # The message came before there were sockets to abort.
            raise PeerGoneError("the process group was cancelled before training started")
        return group

    def leave_failed_group(self) -> None:
        """Abort the current group, which also releases the peers that wait for this rank, and leave it."""
        self.heartbeat.enter(Phase.ABORTING)
        with self._abort_lock:
            self._has_left_group = True
            self._abort()
        leave_group()
        self._set_sockets(None)
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.current_stream().synchronize()  # A stuck GPU must hang this rank here, and not the next group.
        RESULTS.undo_broadcasts()

    def finish(self) -> None:
        """Leave the group after training has completed."""
        leave_group()
        self._set_sockets(None)
        self._is_finished = True

    def start_recovering(self) -> None:
        """Undo `stop_recovering` for a further training call."""
        self._is_finished = False

    def stop_recovering(self) -> None:
        """Keep the group for the script's own use. If it fails from now on, all ranks restart."""
        self._is_finished = True

    def report_group_aborted(self, error: BaseException, step: int | None, last_sync_step: int | None) -> None:
        """Tell the agent that the group has failed and which step this rank can leave."""
        if self._nccl_error and is_peer_failure(error):  # gloo may have been the first to notice the abort.
            error = PeerGoneError(self._nccl_error)
        failure = self._build_failure(error, step)
        self.reporter.report_group_aborted(self.config.identity.incarnation, failure, last_sync_step)

    def wait_for_promotion(self) -> bool:
        """Wait until the agent assigns a rank to this spare of a `Task`, and update `config`.

        Returns:
            False if the rank was asked to stop or to restart, or the agent has gone, before that.
        """
        assert self._control is not None, "only an agent can assign a rank"
        self.heartbeat.enter(Phase.RECONFIGURING)
        environment = self._control.wait_for_environment(0, lambda: self.stop_requested)
        if environment is None:
            return False
        os.environ.update(environment)
        os.environ.pop(contract.SPARE, None)
        self.config = reload_config(self.config, os.environ)
        set_process_name(process_name(self.config.rank_info.rank))
        self.heartbeat.enter(Phase.STARTING)  # A spare on a GPU builds its task only now.
        return True

    def wait_for_restart(self) -> bool:
        """Wait until the next group is ready to start, and return whether it loads what this rank has left in memory.

        The result is also False if the rank was asked to stop, or the agent has gone, before that.
        """
        assert self._control is not None, "only an agent has memory that outlives a rank"
        self.heartbeat.enter(Phase.RECONFIGURING)
        if self.config.run.preflight:
            with suppress(RuntimeError):  # A faulty device is for the check to report.
                torch.cuda.empty_cache()
        self._control.wait_for_environment(self.config.identity.incarnation, lambda: self.stop_requested)
        return self._control.restores_memory

    def exit_for_restart(self) -> NoReturn:
        """End the process at once, as torchrun would. The script's handlers would only delay the next group."""
        flush_writers()
        os._exit(ExitCode.STOPPED)

    def report_failure(self, error: BaseException, step: int | None = None) -> int:
        """Report a fatal error to the agent, release the peers and return the exit code. Only the first call acts."""
        if self._exit_code is not None:
            return self._exit_code
        # DataLoader's handler raises wherever the main thread is when a worker process dies, which could be here.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        failure = self._build_failure(error, step)
        self._exit_code = failure.exit_code
        self.reporter.report_failure(failure)
        with self._abort_lock:
            self._has_left_group = True
            self._abort()  # Otherwise two ranks that fail together wait for each other to close.
        with suppress(Exception):
            leave_group()
        if self._prints_failures and isinstance(error, TaskError) and error.__cause__ is None:
            sys.stderr.write(f"TaskError: {error}\n")  # The frames would only show where the runtime checks.
        elif self._prints_failures and failure.failure_class not in SECONDARY_CLASSES:
            sys.stderr.write(failure.traceback or f"{type(error).__name__}: {failure.message}\n")
        elif self._prints_failures and not self.is_supervised:  # An agent reports the cause instead.
            sys.stderr.write(f"{type(error).__name__}: {failure.message}\n")
        if self._aborted_sockets is not None:
            self._aborted_sockets.close_after_linger()
        return failure.exit_code

    def _build_failure(self, error: BaseException, step: int | None) -> Failure:
        rank_info = self.config.rank_info
        classified = classify_failure(error)
        return Failure(
            rank=rank_info.rank,
            local_rank=rank_info.local_rank,
            exit_code=classified.exit_code,
            failure_class=classified.failure_class,
            message=classified.message,
            traceback=classified.traceback,
            step=step,
            fenced_by=classified.fenced_by,
        )

    def is_cancelled(self) -> bool:
        """Return whether this rank should stop waiting, because it must stop or its group is being replaced."""
        return self.is_superseded() or self.stop_requested

    def _set_sockets(self, sockets: GroupSockets | None) -> None:
        with self._abort_lock:
            self.sockets = sockets

    def _abort(self, reason: str = "") -> None:
        if self.sockets is not None:
            self._aborted_sockets = self.sockets
            abort_group(self.sockets, reason)

    def _has_lost_peer(self) -> bool:
        """Return whether a peer has gone while it is needed. A script may also have closed the group itself."""
        sockets = self.sockets
        is_needed = not self._is_finished and self._world() is dist.group.WORLD
        return is_needed and sockets is not None and sockets.has_lost_peer()

    def _start_monitor(self) -> None:
        if self._is_monitoring:
            return
        self._is_monitoring = True
        exiting = threading.Event()

        def monitor() -> None:
            while not exiting.wait(MONITOR_SECONDS):
                self._abort_if_nccl_failed()

        thread = threading.Thread(target=monitor, name="nccl-monitor", daemon=True)
        thread.start()
        atexit.register(thread.join, 1)  # A thread that is inside torch when Python exits crashes the process.
        atexit.register(exiting.set)

    def _abort_if_nccl_failed(self) -> None:
        """Abort GPU collectives that cannot complete. This needs no agent, which sends nothing while a job stops."""
        with self._abort_lock:
            if self.sockets is None or self._has_left_group or RESULTS.abort_reason:
                return
            error = find_backend_error()
            is_waiting = RESULTS.has_unconfirmed()
            if is_waiting and self._has_lost_peer():  # Over NVLink and shared memory, NCCL does not notice that.
                self._abort(PEER_LOST)
            elif error and RESULTS.is_active:
                if is_waiting or not self.sockets.has_lost_peer():  # A peer may have exited because it is done.
                    self._nccl_error = error
                    self._abort(error)
            elif error and not self.stop_requested:
                self._exit(PeerGoneError(error))  # As torch would, because nothing protects the results here.

    def _exit(self, error: Exception) -> None:
        failure = self._build_failure(error, None)
        self.reporter.report_failure(failure)
        os._exit(failure.exit_code)

    def _abort_if_peer_lost(self) -> bool:
        """Abort a superseded group that has lost a rank, and return whether no wait is left. Control thread."""
        with self._abort_lock:
            if not self.is_superseded() or self.sockets is None:
                return True
            # During a final checkpoint that all ranks write, a peer may have exited because it is done.
            if has_lost_peer := self.heartbeat.phase is not Phase.SAVING and self.sockets.has_lost_peer():
                self._abort()
            return has_lost_peer

    def _abort_if_idle(self) -> None:
        """Abort a superseded group once this rank makes no more progress in it. Control thread."""
        with self._abort_lock:
            # The heartbeat is compared too, because NCCL's traffic does not show on the TCP sockets.
            previous = self._last_position
            self._last_position = self.heartbeat.at
            if not self.is_superseded():
                return
            if self.must_restart:
                # The rank may wait in a group of the script's own, which is older than `sockets`.
                if not self._has_left_group and self._last_position == previous:
                    abort_group(GroupSockets(includes_existing=True))
                    is_blocked = self.heartbeat.phase in _STEP_PHASES and self.heartbeat.is_in_collective
                    if is_blocked and signal.getsignal(signal.SIGTERM) == self._request_stop:
                        self.on_blocked()
                return
            if self._is_finished:
                # The script is past its training call, so the next group would wait for this rank forever.
                self._exit(RecoveryError("the group failed while this rank ran the code that follows training"))
            if self.sockets is not None and self.sockets.is_idle() and self._last_position == previous:
                self._abort()
