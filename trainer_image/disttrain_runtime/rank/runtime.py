"""This process as a rank of a job: its configuration, its process group and its connection to the agent."""

from __future__ import annotations

import _thread
import io
import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable
from contextlib import redirect_stderr, suppress
from types import FrameType, TracebackType
from typing import NoReturn

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import SECONDARY_CLASSES
from disttrain_contract.messages import Failure
from disttrain_contract.stall import Phase
from disttrain_runtime.config import RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.distributed.rendezvous import form_group
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.errors import (
    IncompleteStateError,
    PeerStoppedError,
    PositionError,
    StepsDifferError,
    TaskError,
    classify_failure,
    is_only_lost_peer,
    is_peer_failure,
)
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

LOST_PEER_MESSAGE = "disttrain: this rank exits because its communication with another rank has failed"

_EXCEPTION_HOOK = Patch("sys:excepthook", feature=Feature.PEER_TRACEBACKS, scope=Scope.PROCESS)


class RankRuntime:
    """The services that one rank needs for its process group.

    Attributes:
        config: The configuration of the current incarnation.
        is_supervised: Whether an agent has started this process, in a job that recovers from memory.
        sockets: The sockets of the current group, or None before it forms and after it is left.
        stop_requested: Whether SIGTERM has arrived since `handle_sigterm`.
        on_stop: Called on a thread of its own when that happens.
    """

    def __init__(
        self,
        config: WorkerConfig,
        heartbeat: Heartbeat,
        clock: Callable[[], float] = time.monotonic,
        *,
        prints_failures: bool = False,
        reporter: Reporter | None = None,
    ) -> None:
        """Create the services.

        Args:
            config: The configuration that the process was started with.
            heartbeat: Where the rank records its step and phase for the agent.
            clock: Returns monotonic seconds.
            prints_failures: Whether `report_failure` prints the traceback, for callers that exit without raising.
            reporter: The reporter that the process already has. A second one would not know what the first has sent.
        """
        self.config = config
        self.heartbeat = heartbeat
        self.clock = clock
        self.reporter = reporter or Reporter(config.report_fd, clock)
        self.checks = RecoveryChecks(self.reporter, require_exact=config.run.require_exact)
        self.sockets: GroupSockets | None = None
        self.stop_requested = False
        self.on_stop: Callable[[], None] = lambda: None
        self._prints_failures = prints_failures
        self._exit_code: int | None = None
        fd = config.report_fd
        # An agent passes a socket, and other launchers pass a pipe.
        self.is_supervised = fd is not None and config.run.recovers_from_memory and stat.S_ISSOCK(os.fstat(fd).st_mode)

    @property
    def shard_files(self) -> list[str]:
        """The agent's files for `PodMemory`, or an empty list if this rank may not recover from memory."""
        paths = os.environ.get(env.SHARD_FILES, "").split(os.pathsep)
        is_allowed = self.is_supervised and self.config.run.launch != env.LaunchMode.PER_POD
        return paths if is_allowed and all(os.access(path, os.W_OK) for path in paths) else []

    def handle_sigterm(self) -> None:
        """Turn SIGTERM into a request to stop at the next sync point.

        Call this only once there is a group. Before that, the default action loses nothing, whereas a Python handler
        cannot run while the process waits inside torch.
        """
        signal.signal(signal.SIGTERM, self._request_stop)

    def _request_stop(self, number: int, frame: FrameType | None) -> None:
        self.stop_requested = True
        _thread.start_new_thread(self.on_stop, ())  # The interrupted code may hold any lock, also one of `threading`.

    def form_group(
        self, form: Callable[[RankInfo, Callable[[], bool], Callable[[], None]], Group] = form_group
    ) -> Group:
        """Rendezvous with the other ranks and initialize the default process group. Collective.

        Args:
            form: Creates the group, like `rendezvous.form_group`.

        Raises:
            PeerGoneError: This rank was asked to stop before all ranks had joined.
        """
        self.heartbeat.begin()
        self.sockets = GroupSockets()
        self.heartbeat.set_at_store(True)
        self.heartbeat.enter(Phase.RENDEZVOUS)
        group = form(self.config.rank_info, self.is_cancelled, lambda: self.heartbeat.set_at_store(False))
        self.heartbeat.enter(Phase.STARTING)
        return group

    def finish(self) -> None:
        """Leave the group after training has completed."""
        leave_group()
        self.sockets = None

    def exit_with_failure(self, error: BaseException, step: int | None) -> NoReturn:
        """Report an error and end the process, as torchrun would. The script's handlers would delay the next group."""
        flush_writers()
        os._exit(self.report_failure(error, step))

    def exit_after(self, seconds: float) -> threading.Timer:
        """End a stopping process after some time, even inside a write, unless the returned timer is cancelled."""

        def leave() -> None:
            if self.stop_requested:
                os.write(2, b"the grace period has ended, so training continues from the last complete snapshot\n")
                os._exit(ExitCode.STOPPED)

        timer = threading.Timer(seconds, leave)
        timer.daemon = True
        timer.start()
        return timer

    def report_failure(self, error: BaseException, step: int | None = None) -> int:
        """Report a fatal error to the agent and return the exit code. Only the first call acts."""
        if self._exit_code is not None:
            return self._exit_code
        # DataLoader's handler raises wherever the main thread is when a worker process dies, which could be here.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        failure = self._build_failure(error, step)
        self._exit_code = failure.exit_code
        self.reporter.report_failure(failure)
        if self._prints_failures and isinstance(error, TaskError) and error.__cause__ is None:
            sys.stderr.write(f"TaskError: {error}\n")  # The frames would only show where the runtime checks.
        elif self._prints_failures and failure.failure_class not in SECONDARY_CLASSES:
            sys.stderr.write(failure.traceback or f"{type(error).__name__}: {failure.message}\n")
        elif self._prints_failures and not self.is_supervised:  # An agent reports the cause instead.
            sys.stderr.write(f"{type(error).__name__}: {failure.message}\n")
        elif is_peer_failure(error) and not isinstance(error, PeerStoppedError):
            with suppress(OSError):  # The script may have replaced `sys.stderr`, and nothing flushes it later.
                os.write(2, f"{LOST_PEER_MESSAGE}\n".encode())
        return failure.exit_code

    def hide_peer_tracebacks(self) -> None:
        """Send the traceback to the agent instead of the log if the loss of a peer ends the script."""
        pid = os.getpid()

        def handle(
            previous: Handler, kind: type[BaseException], error: BaseException, trace: TracebackType | None
        ) -> None:
            if os.getpid() == pid and is_only_lost_peer(error):
                self.report_failure(error)
                with redirect_stderr(io.StringIO()):  # The script's own hook may do more than print.
                    previous(kind, error, trace)
            else:
                previous(kind, error, trace)

        _EXCEPTION_HOOK.install(handle)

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
            has_lost_position=isinstance(error, PositionError),
            incomplete=error.state if isinstance(error, IncompleteStateError | PositionError) else None,
            repetition=error.repetition if isinstance(error, StepsDifferError) else None,
        )

    def is_cancelled(self) -> bool:
        """Return whether this rank should stop waiting, because it must stop."""
        return self.stop_requested
