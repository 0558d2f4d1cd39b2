"""Run a command in a container through `pods/exec` over a WebSocket, without a shell.

`describe` uses an `Execution` to measure a worker's resource use. An `ExecPipe` carries the files of a volume.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from disttrain.sdk import errors

STDIN, STDOUT, STDERR, STATUS = 0, 1, 2, 3
"""Channels of the exec protocol. The last one carries a Kubernetes Status when the command exits."""
WRITE_SECONDS = 120.0
MAX_STDERR_BYTES = 2000
_MIN_WAIT_SECONDS = 0.01
"""A timeout of 0 would make the socket non-blocking."""


class Execution:
    """A command that is running in a container."""

    def __init__(self, socket: Any) -> None:
        self._socket = socket
        self._output = b""
        self._has_ended = False

    def line(self, seconds: float) -> str | None:
        """Return the next line of standard output, or None if the command exited without one.

        Raises:
            TimedOut: If no line arrives within `seconds`.
        """
        self._read_line(seconds)
        line, newline, rest = self._output.partition(b"\n")
        if not newline:
            return None
        self._output = rest
        return line.decode(errors="replace")

    def close(self) -> None:
        """Close the connection. This does not terminate the command."""
        self._socket.close()

    def _read_line(self, seconds: float) -> None:
        """Receive output until it has a complete line or the connection closes."""
        from websocket import ABNF, WebSocketException, WebSocketTimeoutException

        end = time.monotonic() + seconds
        while b"\n" not in self._output and not self._has_ended:
            try:
                self._socket.settimeout(max(end - time.monotonic(), _MIN_WAIT_SECONDS))
                opcode, frame = self._socket.recv_data(control_frame=True)
            except WebSocketTimeoutException:
                opcode, frame = None, b""
            except (WebSocketException, OSError) as error:
                raise errors.Unreachable(f"the connection to the pod was lost: {error}") from error
            self._has_ended = opcode == ABNF.OPCODE_CLOSE
            if opcode in (ABNF.OPCODE_BINARY, ABNF.OPCODE_TEXT) and frame[:1] == bytes([STDOUT]):
                self._output += frame[1:]
            elif opcode is None or (opcode == ABNF.OPCODE_PING and time.monotonic() > end):
                raise errors.TimedOut(f"the command in the pod did not respond within {seconds:.0f} s")


class ExecPipe:
    """The standard input and output of a command in a container, as bytes.

    It reads from the WebSocket only on demand, so a slow caller slows the command down instead of filling memory.
    """

    def __init__(self, socket: Any) -> None:
        self._socket = socket
        self._stderr = b""

    def write(self, data: bytes) -> None:
        """Send data to the command. Raises Unreachable if the connection was lost."""
        from websockets.frames import Frame, Opcode

        # The connection's own library masks a frame in Python, which is slower than a fast network.
        frame = Frame(Opcode.BINARY, bytes([STDIN]) + data).serialize(mask=True)
        with self._guard(WRITE_SECONDS):
            if (connection := self._socket.sock) is None:
                raise errors.Unreachable("the connection to the pod was closed")
            connection.sendall(frame)

    def read(self, seconds: float) -> bytes:
        """Return the next output of the command. Raises Unreachable if it has ended, or is silent for `seconds`."""
        from websocket import ABNF

        with self._guard(seconds):
            while True:
                opcode, frame = self._socket.recv_data()
                if opcode == ABNF.OPCODE_CLOSE:
                    raise errors.Unreachable("the connection to the pod was closed")
                channel = frame[:1]
                data = bytes(frame[1:])
                if not data:  # The server opens each channel with an empty message.
                    continue
                if channel[0] == STDOUT:
                    return data
                if channel[0] == STDERR:
                    self._stderr = (self._stderr + data)[-MAX_STDERR_BYTES:]
                elif channel[0] == STATUS:
                    status = _decode_body(data)
                    reason = status.get("message") if isinstance(status, Mapping) else status
                    detail = self._stderr.decode(errors="replace").strip() or reason or "no error"
                    raise errors.Unreachable(f"the command in the pod has ended: {detail}")

    def close(self) -> None:
        """Close the connection at once, which ends the command's input and wakes a thread that is reading."""
        with suppress(OSError):
            self._socket.abort()
        self._socket.shutdown()

    @contextmanager
    def _guard(self, seconds: float) -> Iterator[None]:
        from websocket import WebSocketException

        try:
            self._socket.settimeout(seconds)
            yield
        except (WebSocketException, OSError) as error:
            raise errors.Unreachable(f"the connection to the pod was lost: {error}") from error


def _decode_body(data: bytes | None) -> Any:
    try:
        return json.loads(data or b"")
    except ValueError:
        return (data or b"").decode(errors="replace")
