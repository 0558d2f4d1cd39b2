"""The rank's end of the channel on which its agent sends `Reconfigure` messages.

A message names a newer incarnation and, once that is known, the rank's environment in it. Only the newest one counts.

A thread listens, because the main thread may be blocked in a collective with a peer that will never answer. After a
message it keeps calling back into `RankRuntime`, which decides whether to abort the old group. That happens at once
only if a peer is gone: an intact group completes its step or its last checkpoint and leaves on its own. One attempt
would not be enough, because a connection may just be opening.
"""

from __future__ import annotations

import os
import select
import stat
import threading
from collections.abc import Callable, Mapping

from disttrain_contract.messages import Reconfigure, decode_reconfigure

_SLOW_POLL_SECONDS = 0.125
_FAST_POLL_SECONDS, _FAST_POLLS = 0.005, 25
"""A message can arrive tens of milliseconds before the sockets of a dead rank close."""
_STOP_POLL_SECONDS = 0.05
"""How often a waiting rank checks for SIGTERM, whose handler only sets a flag."""
_READ_TIMEOUT_SECONDS = 5.0
"""How long a stopping rank waits for the thread to read the messages that have arrived."""


class ControlChannel:
    """Receives the agent's messages in a background thread."""

    def __init__(self, fd: int, abort_if_idle: Callable[[], None], abort_if_peer_lost: Callable[[], bool]) -> None:
        """Prepare the thread without starting it, because a message may already be waiting.

        Args:
            fd: The socket to the agent.
            abort_if_idle: Called periodically on the thread after the first message.
            abort_if_peer_lost: Called rapidly on the thread right after each message, until it returns True.
        """
        self._fd = fd
        self._abort_if_idle = abort_if_idle
        self._abort_if_peer_lost = abort_if_peer_lost
        self._changed = threading.Condition()
        self._latest: Reconfigure | None = None
        self._is_closed = False
        self._thread = threading.Thread(target=self._listen, name="control", daemon=True)

    def start(self) -> None:
        """Start listening."""
        self._thread.start()

    def has_newer_than(self, incarnation: int) -> bool:
        """Return whether a newer incarnation than this one was announced."""
        return self._latest is not None and self._latest.incarnation > incarnation

    @property
    def must_restart(self) -> bool:
        """Whether the next group consists of new processes."""
        return self._latest is not None and self._latest.must_restart

    @property
    def restores_memory(self) -> bool:
        """Whether those processes load the state that this one leaves in memory."""
        return self._latest is not None and self._latest.restores_memory

    def wait_for_environment(self, incarnation: int, is_cancelled: Callable[[], bool]) -> Mapping[str, str] | None:
        """Wait for this rank's environment in a newer incarnation. Return None if cancelled or none will come."""
        with self._changed:
            while not is_cancelled() and not self.must_restart:
                latest = self._latest
                if latest is not None and latest.incarnation > incarnation and latest.environment is not None:
                    return latest.environment
                if self._is_closed:
                    return None
                self._changed.wait(_STOP_POLL_SECONDS)
            # The agent announces a restart just before its SIGTERM, and that decides how the rank saves.
            self._changed.wait_for(self._has_read_all, _READ_TIMEOUT_SECONDS)
        return None

    def _has_read_all(self) -> bool:
        return self._is_closed or not _wait_until_readable(self._fd, 0.0)

    def _listen(self) -> None:
        partial_line = b""
        while not self._is_closed:
            self._wait_for_data()
            with self._changed:  # For `_has_read_all`, a message is either in the socket or handled.
                data = self._read()
                self._is_closed = not data
                *lines, partial_line = (partial_line + data).split(b"\n")
                for line in lines:
                    self._handle_line(line)
                self._changed.notify_all()

    def _wait_for_data(self) -> None:
        """Wait until data arrives or the stream ends. After the first message, run the callbacks meanwhile."""
        if self._latest is None:
            _wait_until_readable(self._fd, None)
            return
        for _ in range(_FAST_POLLS):
            if self._abort_if_peer_lost() or _wait_until_readable(self._fd, _FAST_POLL_SECONDS):
                break
        else:
            self._abort_if_idle()
        while not _wait_until_readable(self._fd, _SLOW_POLL_SECONDS):
            self._abort_if_idle()

    def _read(self) -> bytes:
        try:
            return os.read(self._fd, 64 * 1024)
        except OSError:
            return b""

    def _handle_line(self, line: bytes) -> None:
        try:
            message = decode_reconfigure(line)
        except ValueError:  # A newer agent may send messages that this version does not know.
            return
        if self._latest is None or _sort_key(message) > _sort_key(self._latest):
            self._latest = message


def is_control_socket(fd: int) -> bool:
    """Return whether `fd` can carry messages to the rank. An agent passes a socket, other launchers pass a pipe."""
    return stat.S_ISSOCK(os.fstat(fd).st_mode)


def _sort_key(message: Reconfigure) -> tuple[int, bool, bool]:
    return message.incarnation, message.must_restart, message.environment is not None


def _wait_until_readable(fd: int, seconds: float | None) -> bool:
    try:
        return bool(select.select([fd], [], [], seconds)[0])
    except OSError:  # The descriptor is closed, and reading will report that.
        return True
