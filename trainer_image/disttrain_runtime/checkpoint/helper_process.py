"""The rank's handle on a helper process, such as the mirror that copies checkpoints to remote storage.

The rank sends requests over a Unix socket pair and receives one line in response to each. A helper that has died is
replaced on the next request.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import ClassVar

import disttrain_contract
from disttrain_runtime.system import procfs
from disttrain_runtime.system.wording import choose_wording

_RANK_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""Signals that reach the whole process group but are meant for the rank, which needs its helper for the last upload."""
_ROOT = Path(disttrain_contract.__file__).parents[1]
_RECEIVE_BYTES = 64 * 1024
_EXIT_TIMEOUT_SECONDS = 1.0
"""A killed process exits within milliseconds unless it is blocked on a dead disk, in which case it is abandoned."""


class HelperDiedError(Exception):
    """The helper process exited, and the pending request is lost."""


class HelperProcess:
    """A Python child process that is started on demand.

    Use it from one thread that lives as long as the rank: the kernel kills the child when the thread that started it
    exits.
    """

    task: ClassVar[str]
    """Completes the phrase "the process that ..." in error messages."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._io_bytes = 0

    @property
    def pid(self) -> int | None:
        """The process ID, or None if the process has not been started."""
        return self._process.pid if self._process is not None else None

    def command(self) -> list[str]:
        """Return the interpreter's arguments. The import root, socket descriptor and rank's PID are appended."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the process if necessary, without waiting for it. Raises OSError if it cannot be created."""
        if self._process is not None:
            return
        parent_end, child_end = socket.socketpair()
        # The child inherits the mask, which protects it until its `main` ignores these signals.
        with child_end, _block_signals(_RANK_SIGNALS):
            try:
                self._process = subprocess.Popen(
                    [sys.executable, *self.command(), str(_ROOT), str(child_end.fileno()), str(os.getpid())],
                    stdin=subprocess.DEVNULL,
                    pass_fds=[child_end.fileno()],
                )
            except OSError:
                parent_end.close()
                raise
            self._socket = parent_end

    def send_request(self, send: Callable[[socket.socket], None]) -> None:
        """Start the process if necessary and call `send` with its socket.

        Raises:
            HelperDiedError: The process has exited.
            OSError: The process cannot be started.
        """
        self.start()
        assert self._socket is not None
        self.poll_progress()
        try:
            send(self._socket)
        except OSError as error:
            raise self._handle_exit() from error

    def poll_progress(self) -> bool:
        """Return whether the process has read or written data since the last request or call."""
        before = self._io_bytes
        self._io_bytes = procfs.read_io_bytes(self.pid) if self.pid is not None else 0
        return self._io_bytes - before >= procfs.MIN_PROGRESS_BYTES

    def has_response(self, timeout: float = 0.0) -> bool:
        """Wait up to `timeout` seconds, and return whether `read_response` would return or raise without blocking."""
        if self._socket is None:
            return True
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        return bool(poller.poll(timeout * 1000))

    def read_response(self) -> bytes:
        """Wait for the next response line. Raises HelperDiedError."""
        response = b""
        while not response.endswith(b"\n"):
            try:
                chunk = self._socket.recv(_RECEIVE_BYTES) if self._socket is not None else b""
            except ConnectionError:
                chunk = b""
            if not chunk:
                raise self._handle_exit()
            response += chunk
        return response

    def close(self) -> None:
        """Kill the process. This is safe during an upload, because its manifest is written last."""
        if self._socket is not None:
            self._socket.close()
        if self._process is not None:
            self._process.kill()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_EXIT_TIMEOUT_SECONDS)
        self._process = self._socket = None

    def _handle_exit(self) -> HelperDiedError:
        code: int | None = None
        if self._process is not None:
            with suppress(subprocess.TimeoutExpired):
                code = self._process.wait(_EXIT_TIMEOUT_SECONDS)
        self.close()
        return HelperDiedError(f"the process that {self.task} died ({_describe_exit(code)})")


@contextmanager
def _block_signals(signals: Iterable[int]) -> Iterator[None]:
    """Block signals in this thread. One that arrives meanwhile goes to another thread or is delivered afterwards."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def _describe_exit(code: int | None) -> str:
    if code is None:
        return "it closed its connection"
    if code == -signal.SIGKILL:
        return choose_wording(
            cluster="SIGKILL; if the pod was short of memory, raise its memory limit",
            local="SIGKILL; this machine may be short of memory",
        )
    return signal.Signals(-code).name if code < 0 else f"exit code {code}; see the worker's log"
