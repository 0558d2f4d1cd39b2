"""A spare's end of the socket on which its agent assigns it a rank. The agent sends no other message."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Mapping

from disttrain_contract.messages import decode_reconfigure


def receive_environment(fd: int) -> Mapping[str, str] | None:
    """Wait for the promotion, and return the rank's environment variables, or None if the agent is gone."""
    connection = socket.socket(fileno=fd)
    line = b""
    try:
        connection.setblocking(True)  # The program may have set a default timeout.
        while not line.endswith(b"\n"):
            if not (data := connection.recv(64 * 1024)):
                return None
            line += data
    except ConnectionResetError:
        return None
    finally:
        connection.detach()
    return decode_reconfigure(line).environment


def is_control_socket(fd: int) -> bool:
    """Return whether `fd` can carry messages to the rank. An agent passes a socket, other launchers pass a pipe."""
    return stat.S_ISSOCK(os.fstat(fd).st_mode)
