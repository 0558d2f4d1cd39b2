"""The agent's handle on one rank: its process, output pipes, report socket and heartbeat page.

The supervisor creates and reaps these. The rank sends its messages on the socket.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

from disttrain_contract import env
from disttrain_contract.rank_protocol import RankBody, RankEvent
from disttrain_contract.stall import Phase
from disttrain_runtime.agent.launching.execute import Launcher, RankDescriptors
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.agent.ranks.buffers import LineBuffer, MessageBuffer, StderrBuffer
from disttrain_runtime.agent.ranks.cleanup import kill_process_group
from disttrain_runtime.rank.heartbeat import HeartbeatPage
from disttrain_runtime.system import procfs

_READ_BYTES = 64 * 1024
_MAX_DRAIN_BYTES = 1024 * 1024
"""The most that is read from each pipe after the rank has exited.

The rank's own output fits in the 64 KiB pipe buffer. The limit keeps an orphan that still writes from blocking the
agent.
"""
PROGRESS_BAR_SECONDS = 5.0
"""The interval at which the state of a progress bar becomes a line of the log."""
STDERR_TAIL_BYTES = 64 * 1024
"""The reason for an abort comes before faulthandler's output, which has up to 100 frames for each thread."""


@dataclass(frozen=True, slots=True)
class RankListener:
    """Callbacks for a rank's output lines and messages. They run on the event loop and must not block."""

    on_lines: Callable[[RankSpec, list[bytes]], None]
    on_message: Callable[[RankSpec, RankEvent, RankBody], None]
    redirect: Callable[[RankProcess, int, bytes], bool] = lambda *_: False
    """Receives the output first, with the rank's descriptor (1 or 2). If it returns True, `on_lines` is not called."""


class RankProcess:
    """A running rank. The constructor starts it, and raises OSError or ValueError if it cannot be executed."""

    def __init__(
        self,
        spec: RankSpec,
        listener: RankListener,
        loop: asyncio.AbstractEventLoop,
        launch: Launcher,
        shard_files: str = "",
    ) -> None:
        self.spec = spec
        self._shard_files = shard_files
        self.signalled = False
        """The agent has sent it SIGTERM or SIGKILL."""
        self.killed = False
        """The agent has sent it SIGKILL."""
        self.deferred_status: int | None = None
        """Its exit status, if it exited after SIGTERM while processes that it had started are still running."""
        self.signalled_orphans = set[int]()
        """Its orphans to which the agent has forwarded SIGTERM."""
        self.with_handler = set[int]()
        """Descendants that had a SIGTERM handler when the rank was signalled."""
        self.output_bytes = 0
        """The number of bytes that it has written to stdout and stderr."""
        self._listener = listener
        self._loop = loop
        self._stderr = StderrBuffer(STDERR_TAIL_BYTES)
        self._messages = MessageBuffer()
        self._piped_messages = MessageBuffer()
        self.heartbeat_page = HeartbeatPage()
        self._watching_for_kill = False
        self._io_bytes = 0
        self._outputs: dict[int, LineBuffer] = {}
        self._bar_timers: dict[int, asyncio.TimerHandle] = {}
        self.paused = True
        """Its output is not being read, so it may be blocked on a write."""
        self.pid = self._spawn(launch)
        """Also the ID of its process group and session."""
        self.sessions = {self.pid}
        """Its session and, once it is signalled, its descendants' sessions: torchrun starts one for each worker."""
        self.resume()

    @property
    def stderr(self) -> str:
        """The end of its stderr."""
        return self._stderr.text()

    @property
    def output_inodes(self) -> set[int]:
        """The inodes of its stdout and stderr pipes."""
        return {os.fstat(fd).st_ino for fd in self._outputs}

    @property
    def invalid_lines(self) -> int:
        """The number of lines on the report socket that were not valid messages."""
        return self._messages.invalid_lines + self._piped_messages.invalid_lines

    def terminate(self) -> None:
        """Send SIGTERM to the rank only, as the kubelet does to PID 1.

        A DataLoader worker that died of the signal would break the checkpoint that the signal asks for.
        """
        self.signalled = True
        self.pop_saved_bytes()
        descendants = procfs.list_descendants(self.pid)  # First, because the signal may orphan them.
        self.sessions.update(descendants.values())
        self.with_handler = {pid for pid in descendants if procfs.has_signal_handler(pid, signal.SIGTERM)}
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGTERM)

    def pop_saved_bytes(self) -> int:
        """Return the bytes that it has read and written since SIGTERM or the last call, or 0 unless it is saving."""
        before = self._io_bytes
        self._io_bytes = procfs.read_io_bytes(self.pid) - self.output_bytes
        heartbeat = self.heartbeat_page.read()
        return max(0, self._io_bytes - before) if heartbeat is not None and heartbeat.phase is Phase.SAVING else 0

    def kill(self) -> None:
        """Send SIGKILL to the rank's process group, and record that the agent has ended the rank."""
        self.signalled = self.killed = True
        self.kill_group()

    def kill_group(self) -> None:
        """Send SIGKILL to the rank's process group. This is safe until the rank is reaped and its PID can be reused."""
        kill_process_group(self.pid)

    def watch_for_kill(self, on_killed: Callable[[RankProcess], None]) -> None:
        """Arrange for `on_killed` to run on the event loop as soon as SIGKILL hits the rank.

        That is long before the rank can be reaped. The call has no effect before the first heartbeat, so repeat it.
        """
        if self._watching_for_kill or self.heartbeat_page.read() is None:
            return
        self._watching_for_kill = True

        def on_exit() -> None:
            if procfs.is_killed(self.pid):
                with suppress(RuntimeError):  # The event loop is closed.
                    self._loop.call_soon_threadsafe(on_killed, self)

        # Without a free descriptor or thread, the exit is noticed when the rank is reaped.
        with suppress(OSError, RuntimeError):
            self.heartbeat_page.watch_for_exit(on_exit)

    @property
    def is_saving(self) -> bool:
        """Whether it is writing a checkpoint or transferring a snapshot."""
        heartbeat = self.heartbeat_page.read()
        return heartbeat is not None and heartbeat.phase in (Phase.SAVING, Phase.STATE_TRANSFER)

    def pause(self) -> None:
        """Stop reading the output, so that the rank blocks once its pipe is full. Messages are still read."""
        for fd in self._outputs:
            self._loop.remove_reader(fd)
        self.paused = True

    def resume(self) -> None:
        """Resume reading the output."""
        if self.paused:
            self.paused = False
            for fd, lines in self._outputs.items():
                self._loop.add_reader(fd, partial(self._read_output, fd, lines))

    def close(self) -> None:
        """Read the remaining output and messages of the reaped rank, and close its descriptors."""
        for fd, lines in list(self._outputs.items()):
            self._drain(fd, partial(self._read_output, fd, lines))
            if rest := lines.flush():
                self._emit(fd, rest)
        for timer in self._bar_timers.values():
            timer.cancel()
        self._drain(self._socket.fileno(), self._read_report)
        self._drain(self._pipe, self._read_piped_report)
        self._loop.remove_reader(self._pipe)
        os.close(self._pipe)
        for fd in self._outputs:
            self._loop.remove_reader(fd)
            os.close(fd)
        self._outputs = {}
        self._loop.remove_reader(self._socket)
        self._socket.close()
        self.heartbeat_page.close()

    def _spawn(self, launch: Launcher) -> int:
        with ExitStack() as agent_ends, ExitStack() as rank_ends:  # On an error, close everything that was opened.
            agent_ends.callback(self.heartbeat_page.close)
            out = _open_pipe(agent_ends, rank_ends)
            err = _open_pipe(agent_ends, rank_ends)
            self._socket, rank_socket = socket.socketpair()
            agent_ends.callback(self._socket.close)
            rank_ends.callback(rank_socket.close)
            self._pipe = _open_report_pipe(agent_ends)
            channels = {
                env.HEARTBEAT_FILE: self.heartbeat_page.path,
                env.SHARD_FILES: self._shard_files,
                env.REPORT_INODE: str(os.fstat(rank_socket.fileno()).st_ino),
                env.REPORT_PIPE: f"/proc/{os.getpid()}/fd/{self._pipe}",
            }
            spec = replace(self.spec, environment={**self.spec.environment, **channels})
            pid = launch(spec, RankDescriptors(out[1], err[1], rank_socket.fileno()))
            agent_ends.pop_all()
        self._socket.setblocking(False)
        for fd in (out[0], err[0]):
            os.set_blocking(fd, False)
        self._err = err[0]
        self._outputs = {out[0]: LineBuffer(), err[0]: LineBuffer()}
        self._loop.add_reader(self._socket, self._read_report)
        self._loop.add_reader(self._pipe, self._read_piped_report)
        return pid

    def _read_output(self, fd: int, lines: LineBuffer) -> int:
        data = self._read(fd)
        self.output_bytes += len(data)
        if fd == self._err:
            self._stderr.feed(data, self._loop.time())
        if complete_lines := lines.feed(data):
            self._emit(fd, complete_lines)
        if b"\r" in data and fd not in self._bar_timers:
            self._bar_timers[fd] = self._loop.call_later(PROGRESS_BAR_SECONDS, self._show_progress_bar, fd, lines)
        return len(data)

    def _show_progress_bar(self, fd: int, lines: LineBuffer) -> None:
        del self._bar_timers[fd]
        if b"\r" not in lines.unfinished:
            return
        if self._redirect(fd, lines.unfinished):  # A file or a pipe gets the bytes as they were written.
            lines.flush()
        elif state := lines.pop_progress_bar():
            self._listener.on_lines(self.spec, [state])

    def _redirect(self, fd: int, data: bytes) -> bool:
        return self._listener.redirect(self, 2 if fd == self._err else 1, data)

    def _emit(self, fd: int, lines: list[bytes]) -> None:
        if not self._redirect(fd, b"\n".join(lines) + b"\n"):
            self._listener.on_lines(self.spec, lines)

    def _read_report(self) -> int:
        return self._read_messages(self._socket.fileno(), self._messages)

    def _read_piped_report(self) -> int:
        return self._read_messages(self._pipe, self._piped_messages)

    def _read_messages(self, fd: int, messages: MessageBuffer) -> int:
        data = self._read(fd)
        for event, body in messages.feed(data):
            self._listener.on_message(self.spec, event, body)
        return len(data)

    def _read(self, fd: int) -> bytes:
        """Read the available bytes. At end of file, stop watching the descriptor."""
        try:
            data = os.read(fd, _READ_BYTES)
        except BlockingIOError:
            return b""
        if not data:
            self._loop.remove_reader(fd)
        return data

    def _drain(self, fd: int, read: Callable[[], int]) -> None:
        total = 0
        while total < _MAX_DRAIN_BYTES and (count := read()):
            total += count


def _open_report_pipe(agent_ends: ExitStack) -> int:
    """Return a pipe that is open for both reading and writing, so that it has no end of file between two writers."""
    with ExitStack() as ends:
        fd = os.open(f"/proc/self/fd/{_open_pipe(ends, ends)[0]}", os.O_RDWR | os.O_NONBLOCK)
    agent_ends.callback(os.close, fd)
    return fd


def _open_pipe(agent_ends: ExitStack, rank_ends: ExitStack) -> tuple[int, int]:
    reading, writing = os.pipe()
    agent_ends.callback(os.close, reading)
    rank_ends.callback(os.close, writing)
    return reading, writing
