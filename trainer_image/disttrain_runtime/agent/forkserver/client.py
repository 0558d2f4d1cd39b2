"""The agent's side of the fork server: starts it, replaces it when it fails, and asks it to fork ranks.

The server starts together with the agent, so importing torch overlaps with waiting for the group, and each later rank
start takes milliseconds. It is only an optimization. If anything goes wrong, the rank is executed as a new program,
`ForkServerClient.error` gives the reason, and a new server is started with a back-off.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

from disttrain_contract import env
from disttrain_contract.exits import describe, from_signal
from disttrain_runtime.agent.forkserver.protocol import PRELOAD_VARIABLE, request_fork
from disttrain_runtime.agent.launching.execute import RankDescriptors, detach_popen, execute
from disttrain_runtime.agent.launching.launch import RankSpec, filter_static_environment
from disttrain_runtime.agent.ranks.buffers import LineBuffer
from disttrain_runtime.system import blas_threads
from disttrain_runtime.system.process import kill_on_parent_exit
from disttrain_runtime.system.versions import list_installed_packages

logger = logging.getLogger(__name__)

SERVER_MODULE = "disttrain_runtime.agent.forkserver.server"
READY_SECONDS = 60.0
"""How long ranks wait for the server's imports, which suffices for a cold image on a slow disk.

An executed rank would have to import the same modules, so waiting is never slower unless the server hangs.
"""
START_TIMEOUT_SECONDS = 600.0
"""A fork server that is still importing after this long is replaced. Until then it may only be on a busy node."""
FORK_TIMEOUT_SECONDS = 2.0
"""The timeout for one fork, which normally takes milliseconds.

Executing the rank takes about this long at best. The agent blocks meanwhile, so the timeout must stay well below the
six seconds after which the operator considers it lost.
"""
RETRY_SECONDS = (0.0, 1.0, 10.0, 60.0, 300.0)
"""Delays before a new fork server is started, by the number of consecutive failures. The last one repeats.

Each attempt takes CPU time from training to import torch.
"""
IMPORT_RETRY_SECONDS = 10.0
"""The shortest delay after a fork server has failed to start by itself, which is likely to happen again."""
STABLE_SECONDS = 600.0
"""A fork server that has run for this long resets the back-off."""


def compute_retry_delay(failures: int, *, import_failed: bool) -> float:
    """Return the seconds to wait before starting a fork server, given the number of consecutive failures (from 1)."""
    delay = RETRY_SECONDS[min(failures, len(RETRY_SECONDS)) - 1]
    return max(delay, IMPORT_RETRY_SECONDS) if import_failed else delay


@dataclass
class _ServerProcess:
    """The state of one fork server process."""

    pid: int
    control: socket.socket
    output: int
    started_at: float
    packages: frozenset[str]
    """The packages that were installed when it started."""
    ready: bool = False
    killed: bool = False
    """The agent has killed it."""
    lines: LineBuffer = field(default_factory=LineBuffer)
    last_line: str = ""


class ForkServerClient:
    """Manages the fork server. Runs on the event loop.

    Args:
        modules: The modules that the server imports. The first one is the ranks' program.
        environment: The server's environment.
        on_killed: Called when the server dies of a SIGKILL that the agent did not send.
        on_change: Called when `error` changes or a server becomes ready.
        interpreter: The Python that runs the server, and therefore the ranks.
    """

    def __init__(
        self,
        modules: Sequence[str],
        environment: Mapping[str, str],
        on_killed: Callable[[], None],
        on_change: Callable[[], None] = lambda: None,
        interpreter: str = sys.executable,
    ) -> None:
        self._interpreter = interpreter
        self._modules = modules
        self._environment = environment
        self._static_environment = filter_static_environment(environment)
        self._on_killed = on_killed
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self.error: str | None = None
        """Why ranks cannot be forked. Set at a failure, and cleared when a fork server is ready."""
        self._failures = 0
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self.startup: asyncio.Future[None] = self._loop.create_future()
        """Done once ranks should stop waiting for the server: it is ready, has timed out or has exited."""
        self._server: _ServerProcess | None = None

    def start(self) -> None:
        """Start a server. The supervisor calls this once it is able to notice the server's exit."""
        try:
            self._server = self._spawn()
        except OSError as error:
            self._set_error(f"the fork server could not be started: {error}")
            self._finish_startup()
            self._retry(import_failed=True)

    @property
    def pid(self) -> int | None:
        """The server's PID, until it is reaped."""
        return self._server.pid if self._server else None

    @property
    def ready(self) -> bool:
        """Whether a rank can be forked now."""
        return self._server is not None and self._server.ready and not self._server.killed

    def launch(self, spec: RankSpec, fds: RankDescriptors) -> int:
        """Fork the rank if possible, or else execute it. This is a `Launcher`."""
        pid = self._fork(spec, fds)
        return execute(spec, fds) if pid is None else pid

    def handle_exit(self, status: int) -> None:
        """Clean up after the reaped server, and start a new one, at once or after a back-off."""
        server = self._server
        self._server = None
        if server is None:
            return
        self._read_output(server)
        for fd in (server.control.fileno(), server.output):
            self._loop.remove_reader(fd)
        server.control.close()
        os.close(server.output)
        self._finish_startup()
        if self._closed:
            return
        if status == -signal.SIGKILL and not server.killed:
            self._on_killed()
        if not server.killed:
            detail = f": {server.last_line}" if status > 0 and server.last_line else ""
            self._set_error(
                f"the fork server ended with {describe(from_signal(-status) if status < 0 else status)}{detail}"
            )
        if server.ready and self._loop.time() - server.started_at >= STABLE_SECONDS:
            self._failures = 0
        delay = self._retry(import_failed=not server.ready and status >= 0, wait=server.ready)
        outcome = "ranks will be executed" if delay else "starting a new one"
        logger.debug("the fork server exited with status %d; %s", status, outcome)

    def close(self) -> None:
        """Kill the server and start no other."""
        self._closed = True
        self._cancel_timer()
        self._kill()

    def _retry(self, *, import_failed: bool, wait: bool = False) -> float:
        """Schedule a new fork server and return the delay in seconds. With `wait`, ranks wait for an immediate one."""
        self._failures += 1
        delay = compute_retry_delay(self._failures, import_failed=import_failed)
        if delay:
            logger.debug("starting a new fork server in %g s", delay)
            self._timer = self._loop.call_later(delay, self.start)
            return delay
        if wait:
            self.startup = self._loop.create_future()
        self.start()
        return delay

    def _set_error(self, error: str | None) -> None:
        if error is not None and error != self.error:
            logger.warning("fast restarts are off: %s", error)
        self.error = error
        self._on_change()

    def _fork(self, spec: RankSpec, fds: RankDescriptors) -> int | None:
        server = self._server
        if server is None or not self.ready or not spec.is_forkable:
            return None
        if filter_static_environment(spec.environment) != self._static_environment:
            logger.debug("rank %d is executed: its environment differs from the fork server's", spec.rank)
            return None
        if server.packages != list_installed_packages():  # The server may have imported a replaced version.
            logger.debug("rank %d is executed: packages were installed since the fork server started", spec.rank)
            self._kill()
            return None
        try:
            return request_fork(server.control, spec, fds, FORK_TIMEOUT_SECONDS)
        except (OSError, ValueError) as error:
            logger.debug("the fork server did not fork rank %d: %s; it is executed instead", spec.rank, error)
            reason = (
                f"took more than {FORK_TIMEOUT_SECONDS:g} s" if isinstance(error, TimeoutError) else f"failed ({error})"
            )
            self._set_error(f"the fork server {reason} to start a rank")
            self._kill()
            return None

    def _spawn(self) -> _ServerProcess:
        packages = list_installed_packages()
        with ExitStack() as on_error, ExitStack() as child_ends:
            agent_end, server_end = socket.socketpair()
            on_error.enter_context(agent_end)
            child_ends.enter_context(server_end)
            reading, writing = os.pipe()
            on_error.callback(os.close, reading)
            child_ends.callback(os.close, writing)
            pid = self._execute(server_end.fileno(), writing)
            on_error.pop_all()
        os.set_blocking(reading, False)
        server = _ServerProcess(pid, agent_end, reading, self._loop.time(), packages)
        self._loop.add_reader(agent_end.fileno(), self._read_ready_message, server)
        self._loop.add_reader(reading, self._read_output, server)
        self._timer = self._loop.call_later(READY_SECONDS, self._on_ready_timeout)
        return server

    def _execute(self, control: int, output: int) -> int:
        # Each rank installs the instrumentation itself, because it depends on the rank's environment.
        # With an empty level, `sitecustomize` only makes the runtime importable.
        environment = {name: "" if name == env.INSTRUMENTATION else value for name, value in self._environment.items()}
        return detach_popen(
            subprocess.Popen(
                [self._interpreter, "-m", SERVER_MODULE, str(control)],
                env={**environment, **blas_threads.SINGLE_THREAD_ENV, PRELOAD_VARIABLE: ",".join(self._modules)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=(control,),
                start_new_session=True,
                preexec_fn=partial(kill_on_parent_exit, os.getpid()),
            )
        )

    def _read_ready_message(self, server: _ServerProcess) -> None:
        """Read the server's only message, which means that it is ready. The supervisor notices its exit."""
        self._loop.remove_reader(server.control.fileno())
        with suppress(OSError):
            server.ready = bool(server.control.recv(64))
        if self.ready:
            seconds = self._loop.time() - server.started_at
            logger.info("imported the program's libraries in %.1f s", seconds)
            self._finish_startup()
            self._set_error(None)

    def _read_output(self, server: _ServerProcess) -> None:
        """Copy the server's output, such as import warnings and errors, to the log."""
        try:
            data = os.read(server.output, 64 * 1024)
        except BlockingIOError:
            return
        if not data:
            self._loop.remove_reader(server.output)
        for text in server.lines.feed(data) if data else server.lines.flush():
            server.last_line = text.decode(errors="replace")
            logger.info("while importing: %s", server.last_line)

    def _on_ready_timeout(self) -> None:
        """Stop waiting, but let the import continue: on a busy node a new fork server would be just as slow."""
        self._set_error(f"the fork server was not ready within {READY_SECONDS:g} s")
        self._finish_startup()
        self._timer = self._loop.call_later(START_TIMEOUT_SECONDS - READY_SECONDS, self._kill)

    def _finish_startup(self) -> None:
        self._cancel_timer()
        if not self.startup.done():
            self.startup.set_result(None)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _kill(self) -> None:
        if self._server is not None:  # The server is not reaped yet, so its PID cannot have been reused.
            self._server.killed = True
            with suppress(ProcessLookupError):
                os.kill(self._server.pid, signal.SIGKILL)
