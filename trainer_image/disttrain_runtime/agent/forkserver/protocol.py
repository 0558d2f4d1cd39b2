"""Both sides of the protocol with which the agent asks the fork server for a rank.

    agent -> server   one byte and five descriptors: stdout, stderr, report socket, handshake socket, request file
    rank  -> agent    on the handshake socket: its PID, once it has become the agent's child
    agent -> rank     on the handshake socket: a confirmation

The handshake socket closes if the server, the intermediate process or the rank dies on the way. A rank that gets no
confirmation exits, so a request that has timed out can never produce a duplicate rank later. The request is an
in-memory file, because an environment can be larger than one socket message.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from disttrain_contract import env
from disttrain_runtime.agent.launching.execute import RankDescriptors
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.system import syscalls

PRELOAD_VARIABLE = env.PREFIX + "PRELOAD"
"""The variable that lists the server's modules, separated by commas.

The first module is the ranks' program. It provides `main(argv, environment)`, which returns an exit code, and
`leave(code)`, which exits the process. If it provides `preload(names)`, that function imports the other modules.
"""
_REQUEST = b"?"
_CONFIRMATION = b"!"
_DESCRIPTOR_COUNT = 5


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """A request as the server receives it, with its own copies of the descriptors."""

    fds: RankDescriptors
    handshake: int
    payload: int

    def close(self) -> None:
        """Close the server's copies after the fork."""
        for fd in (self.fds.out, self.fds.err, self.fds.report, self.handshake, self.payload):
            os.close(fd)

    def read(self) -> tuple[list[str], Mapping[str, str]]:
        """Return the rank's command line and environment."""
        with open(self.payload, "rb", closefd=False) as file:
            file.seek(0)
            argv, environment = json.loads(file.read())
        return argv, environment


def request_fork(server: socket.socket, spec: RankSpec, fds: RankDescriptors, seconds: float) -> int:
    """Ask the server to fork a rank, and return the rank's PID. Runs in the agent.

    Raises:
        OSError: If the fork fails or takes more than `seconds`. No rank will then result from this request.
    """
    agent_end, rank_end = socket.socketpair()
    with agent_end:
        with rank_end, os.fdopen(syscalls.memfd_create("rank"), "wb") as payload:
            payload.write(json.dumps([spec.argv, dict(spec.environment)]).encode())
            payload.flush()
            server.settimeout(seconds)
            socket.send_fds(server, [_REQUEST], [fds.out, fds.err, fds.report, rank_end.fileno(), payload.fileno()])
        agent_end.settimeout(seconds)
        answer = agent_end.recv(32)
        if not answer:
            raise ConnectionError("the fork server exited during the fork")
        agent_end.sendall(_CONFIRMATION)
    return int(answer)


def receive_request(agent: socket.socket) -> ForkRequest | None:
    """Wait for the next request, or return None if the agent has exited. Runs in the server."""
    data, received, _, _ = socket.recv_fds(agent, 1, _DESCRIPTOR_COUNT)
    if data != _REQUEST:
        return None
    out, err, report, handshake, payload = received
    return ForkRequest(RankDescriptors(out, err, report), handshake, payload)


def wait_for_confirmation(request: ForkRequest) -> bool:
    """Send this process's PID and return whether the agent confirms it. Runs in the new rank."""
    with socket.socket(fileno=os.dup(request.handshake)) as handshake:
        try:
            handshake.sendall(str(os.getpid()).encode())
            return handshake.recv(1) == _CONFIRMATION
        except OSError:
            return False
