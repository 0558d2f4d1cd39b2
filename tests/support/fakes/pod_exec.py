"""The server side of `pods/exec` for the fake API server: a minimal WebSocket with the kubelet's channels."""

from __future__ import annotations

import base64
import hashlib
import json
import socket
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

PROTOCOL = "v5.channel.k8s.io"
_MAGIC = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455


@dataclass(frozen=True)
class ExecScript:
    """The scripted output and result of a command. `then` is called after the output and before the exit."""

    out: str = ""
    err: str = ""
    code: int = 0
    then: Callable[[], object] = lambda: None
    disconnect: bool = False
    """Drop the connection instead of sending the final status."""


Command = Callable[[str, Sequence[str]], ExecScript]
"""Maps a pod name and a command line to the command's behavior."""


@dataclass
class ExecHandler:
    """The handler for exec requests, and a record of the requests received."""

    answer: Command = lambda pod, command: ExecScript()
    run: Callable[[str, Sequence[str], socket.socket], None] | None = None
    """If set, it serves the WebSocket instead of `answer`."""
    seen: list[tuple[str, list[str]]] = field(default_factory=list)


def accept_key(key: str) -> str:
    """Return the Sec-WebSocket-Accept value for a client's key."""
    return base64.b64encode(hashlib.sha1((key + _MAGIC).encode(), usedforsecurity=False).digest()).decode()


def send_script(connection: socket.socket, script: ExecScript) -> None:
    """Send a command's output and final status as the kubelet would."""
    for channel, text in ((1, script.out), (2, script.err)):
        if text:
            connection.sendall(_frame(2, bytes([channel]) + text.encode()))
    script.then()
    if script.disconnect:
        return
    connection.sendall(_frame(2, b"\x03" + json.dumps(_exit_status(script.code)).encode()))
    connection.sendall(_frame(8, struct.pack("!H", 1000)))


def _exit_status(code: int) -> dict[str, Any]:
    if code == 0:
        return {"metadata": {}, "status": "Success"}
    return {
        "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
        "message": f"command terminated with non-zero exit code: exit status {code}",
        "details": {"causes": [{"reason": "ExitCode", "message": str(code)}]},
    }  # fmt: skip


def _frame(opcode: int, payload: bytes) -> bytes:
    size = bytes([len(payload)]) if len(payload) < 126 else b"\x7e" + struct.pack("!H", len(payload))
    return bytes([0x80 | opcode]) + size + payload
