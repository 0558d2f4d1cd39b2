"""The one connection between a rank's process and its agent, which observation and all integrations share.

A command can start many Python processes: a launcher, pip, a one-liner, data loader workers. All of them inherit the
agent's variables. The rank is the first one that calls `connect`, which only code that trains does. It holds a lock
until it exits, so the next program of a shell line can take its place.
"""

from __future__ import annotations

import fcntl
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

from disttrain_contract import env
from disttrain_contract.messages import Instrumentation, RecoveryMode, UnevenSteps
from disttrain_runtime.rank import features
from disttrain_runtime.rank.exit_state import record_exit_state
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.reporting import Reporter

if TYPE_CHECKING:
    from disttrain_runtime.rank.runtime import RankRuntime

SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)


class Connection(ABC):
    """The channel through which a `TrainingSession` reports to the agent.

    Attributes:
        instrumentation: The instrumentation that was last announced.
        is_taken_over: Whether an integration reports the steps, so that the optimizer hooks stay quiet.
        session_count: How often an integration has taken over.
        has_trained: Whether a training call with at least one step has ended in this process.
        has_separated: Whether the ranks have made different numbers of steps in a call, so that they may not all
            reach the next one.
        is_repeating_call: Whether the current `train()` or `fit()` call had finished in an earlier incarnation.
        on_review: Called in each review of a session, with whether it has found weights that are not finite.
    """

    def __init__(self, heartbeat: Heartbeat, reporter: Reporter) -> None:
        self.heartbeat = heartbeat
        self.reporter = reporter
        self.is_taken_over = False
        self.session_count = 0
        self.has_trained = False
        self.has_separated = False
        self.is_repeating_call = False
        self.instrumentation = SCRIPT
        self.on_review: Callable[[bool], None] = lambda _: None

    @property
    @abstractmethod
    def runtime(self) -> RankRuntime:
        """The process's only `RankRuntime`."""

    def take_over(self, instrumentation: Instrumentation) -> None:
        """Announce an integration, or a change of its mode, and silence the optimizer hooks.

        Until `release`, the caller sends `Restore` and `Progress`, and passes each completed step to `heartbeat.enter`.
        """
        global _is_unprotected
        if not self.is_taken_over:
            self.session_count += 1
            _is_unprotected = False
        self.is_taken_over = True
        self.announce(instrumentation)

    def release(self, instrumentation: Instrumentation | None = None) -> None:
        """Let the optimizer hooks count again, from the heartbeat's step, and announce `instrumentation` if given."""
        self.is_taken_over = False
        self.is_repeating_call = False
        self.announce(instrumentation or self.instrumentation)

    def announce(self, instrumentation: Instrumentation) -> None:
        """Tell the agent about an integration or its mode, without changing who reports the steps."""
        self.instrumentation = instrumentation
        self._send_instrumentation()

    def _send_instrumentation(self) -> None:
        if not _is_child_of_rank:
            self.reporter.report_instrumentation(_add_process_state(self.instrumentation))


class TaskConnection(Connection):
    """The connection of the runtime's own worker, which also runs without an agent."""

    def __init__(self, runtime: RankRuntime) -> None:
        super().__init__(runtime.heartbeat, runtime.reporter)
        self._runtime = runtime

    @property
    def runtime(self) -> RankRuntime:  # type: ignore[explicit-override]  # Scripts would import typing_extensions.
        return self._runtime


class AgentConnection(Connection):
    """The reporter and the heartbeat of a script's process. Obtain it with `connect`.

    Attributes:
        report_fd: The descriptor on which messages are sent.
        has_inherited_socket: Whether `report_fd` is the socket that the agent has passed. It is a pipe in a process
            whose parent has closed the inherited descriptors, as `subprocess` does. Such a rank cannot recover from
            memory.
    """

    def __init__(self, report_fd: int, heartbeat: Heartbeat, *, has_inherited_socket: bool) -> None:
        super().__init__(heartbeat, Reporter(report_fd, time.monotonic))
        self.report_fd = report_fd
        self.has_inherited_socket = has_inherited_socket
        heartbeat.set_observed(True)
        record_exit_state(heartbeat, is_rank=has_inherited_socket)
        features.add_listener(self._send_instrumentation)
        self._send_instrumentation()

    @cached_property
    def runtime(self) -> RankRuntime:  # type: ignore[explicit-override]
        """The process's only `RankRuntime`. The first access imports torch."""
        from disttrain_runtime.config import from_env
        from disttrain_runtime.rank.runtime import RankRuntime

        config = replace(from_env(os.environ), report_fd=self.report_fd)
        return RankRuntime(config, self.heartbeat, reporter=self.reporter)


_lock = threading.RLock()
_connection: AgentConnection | None = None
_is_child_of_rank = False
_fixed_workers: int | None = None
_is_unprotected = False
_uneven_steps: UnevenSteps | None = None


def connect() -> AgentConnection | None:
    """Make this process the rank and return its connection, which is the same on every call.

    Returns:
        None if there is no agent, or if another process is the rank.
    """
    global _connection
    with _lock:
        if _connection is None and not _is_child_of_rank:
            _connection = _open_connection(os.environ)
        return _connection


def get_connection() -> AgentConnection | None:
    """Return the connection if this process already is the rank."""
    return _connection


def report_fixed_workers(workers: int) -> None:
    """Tell the agent that the job must keep this number of workers, now or when this process becomes the rank."""
    global _fixed_workers
    _fixed_workers = workers
    if _connection is not None:
        _connection.announce(_connection.instrumentation)


def report_uneven_steps(uneven: UnevenSteps | None) -> None:
    """Tell the agent that this rank goes on without another, or that it no longer does. Any thread may call this."""
    global _uneven_steps
    if _connection is not None and uneven != _uneven_steps:
        _uneven_steps = uneven
        _connection._send_instrumentation()


def report_unprotected() -> None:
    """Tell the agent that this process trains outside any session, unless another process is the rank.

    This does not make the process the rank, because it may only prepare the training of a process that it starts.
    """
    global _is_unprotected
    with _lock:
        if _connection is None and (_is_child_of_rank or not _is_rank_vacant(os.environ.get(env.HEARTBEAT_FILE, ""))):
            return
        _is_unprotected = True
        if _connection is not None:
            _connection.announce(_connection.instrumentation)
            return
        with suppress(OSError):
            inherited = find_inherited_socket(os.environ)
            fd = os.open(os.environ.get(env.REPORT_PIPE, ""), os.O_WRONLY) if inherited is None else os.dup(inherited)
            Reporter(fd, time.monotonic).report_instrumentation(_add_process_state(SCRIPT))
            os.close(fd)


def _add_process_state(instrumentation: Instrumentation) -> Instrumentation:
    message = "; ".join(filter(None, [instrumentation.message, *features.describe_features_off()]))
    return replace(
        instrumentation,
        message=message,
        fixed_workers=_fixed_workers,
        is_unprotected=_is_unprotected,
        uneven_steps=_uneven_steps,
    )


def _is_rank_vacant(path: str) -> bool:
    """Return whether the heartbeat file exists and has no lock. In the rank, this would release the lock."""
    try:
        fd = os.open(path, os.O_RDWR)
    except OSError:
        return False
    try:
        os.lockf(fd, os.F_TEST, 0)
    except OSError:
        return False
    finally:
        os.close(fd)
    return True


def _open_connection(environment: Mapping[str, str]) -> AgentConnection | None:
    if not _lock_heartbeat_file(environment.get(env.HEARTBEAT_FILE, "")):
        return None
    if (fd := find_inherited_socket(environment)) is not None:
        return AgentConnection(fd, Heartbeat.from_env(environment), has_inherited_socket=True)
    try:
        fd = os.open(environment.get(env.REPORT_PIPE, ""), os.O_WRONLY)
    except OSError:
        return None
    return AgentConnection(fd, Heartbeat.from_env(environment), has_inherited_socket=False)


def _lock_heartbeat_file(path: str) -> bool:
    """Take a record lock, which children do not inherit, for the life of the process. Return whether that worked."""
    try:
        fd = os.open(path, os.O_RDWR)
    except OSError:
        return False
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        return False
    return True


def find_inherited_socket(environment: Mapping[str, str]) -> int | None:
    """Return the report socket, unless its number was closed on the way to this process and may now be another file."""
    try:
        fd = int(environment[env.REPORT_FD])
        return fd if str(os.fstat(fd).st_ino) == environment[env.REPORT_INODE] else None
    except (KeyError, ValueError, OSError):
        return None


def _disconnect_forked_child() -> None:
    global _connection, _is_child_of_rank, _lock
    _is_child_of_rank = _is_child_of_rank or _connection is not None
    _lock = threading.RLock()
    _connection = None


os.register_at_fork(after_in_child=_disconnect_forked_child)
