"""Tests how a spare receives its promotion."""

from __future__ import annotations

import socket
import threading

from disttrain_contract.messages import Reconfigure, encode_reconfigure
from disttrain_runtime.rank.control import receive_environment


def test_promotion_may_arrive_in_parts() -> None:
    agent, rank = socket.socketpair()
    with agent, rank:
        line = encode_reconfigure(Reconfigure(incarnation=2, environment={"RANK": "0"}))
        agent.sendall(line[:5])
        threading.Timer(0.05, agent.sendall, [line[5:]]).start()
        assert receive_environment(rank.fileno()) == {"RANK": "0"}


def test_wait_ends_with_the_agent() -> None:
    agent, rank = socket.socketpair()
    agent.close()
    with rank:
        assert receive_environment(rank.fileno()) is None
