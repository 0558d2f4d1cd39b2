"""Tests the order in which a rank sees its agent's messages and SIGTERM."""

from __future__ import annotations

import socket
import threading

import pytest

from disttrain_contract.messages import Reconfigure, encode_reconfigure
from disttrain_runtime.rank.control import ControlChannel


@pytest.mark.parametrize(
    "message", [Reconfigure(incarnation=2, must_restart=True), Reconfigure(incarnation=2, environment={"RANK": "0"})]
)
def test_message_before_sigterm_is_read(message: Reconfigure) -> None:
    agent, rank = socket.socketpair()
    with agent, rank:
        channel = ControlChannel(rank.fileno(), lambda: None, lambda: True)
        agent.sendall(encode_reconfigure(message))
        threading.Timer(0.2, channel.start).start()
        assert channel.wait_for_environment(1, is_cancelled=lambda: True) is None
        assert channel.has_newer_than(1)
        assert channel.must_restart == message.must_restart
        agent.close()
        channel._thread.join(10)  # It must not read from a descriptor that another test reuses.
