"""Tests that a fork request yields exactly one confirmed rank, or none."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from disttrain_runtime.agent.forkserver.protocol import (
    ForkRequest,
    receive_request,
    request_fork,
    wait_for_confirmation,
)
from disttrain_runtime.agent.launching.execute import RankDescriptors
from disttrain_runtime.agent.launching.launch import RankSpec

SPEC = RankSpec(0, 0, ("python", "-m", "x"), {"NAME": "ü\udcff"})


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    agent_end, server_end = socket.socketpair()
    with agent_end, server_end:
        yield agent_end, server_end


@pytest.fixture
def descriptors() -> Iterator[RankDescriptors]:
    fds = [os.open("/dev/null", os.O_WRONLY) for _ in range(3)]
    yield RankDescriptors(*fds)
    for fd in fds:
        os.close(fd)


def received(server_end: socket.socket) -> ForkRequest:
    request = receive_request(server_end)
    assert request is not None
    return request


def test_request_round_trip(pair: tuple[socket.socket, socket.socket], descriptors: RankDescriptors) -> None:
    results: list[object] = []

    def rank() -> None:
        request = received(pair[1])
        results.extend([*request.read(), wait_for_confirmation(request)])
        request.close()

    thread = threading.Thread(target=rank)
    thread.start()
    assert request_fork(pair[0], SPEC, descriptors, 5.0) == os.getpid()
    thread.join()
    assert results == [["python", "-m", "x"], {"NAME": "ü\udcff"}, True]


def test_exit_during_fork_is_detected(pair: tuple[socket.socket, socket.socket], descriptors: RankDescriptors) -> None:
    thread = threading.Thread(target=lambda: received(pair[1]).close())
    thread.start()
    with pytest.raises(ConnectionError, match="exited during the fork"):
        request_fork(pair[0], SPEC, descriptors, 60.0)
    thread.join()


def test_closed_server_is_detected(pair: tuple[socket.socket, socket.socket], descriptors: RankDescriptors) -> None:
    pair[1].close()
    with pytest.raises(OSError):
        request_fork(pair[0], SPEC, descriptors, 60.0)


def test_late_rank_is_not_confirmed(pair: tuple[socket.socket, socket.socket], descriptors: RankDescriptors) -> None:
    with pytest.raises(TimeoutError):
        request_fork(pair[0], SPEC, descriptors, 0.01)
    request = received(pair[1])
    assert wait_for_confirmation(request) is False
    request.close()


def test_timeout_leaks_no_descriptors(pair: tuple[socket.socket, socket.socket], descriptors: RankDescriptors) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(TimeoutError):
        request_fork(pair[0], SPEC, descriptors, 0.01)
    received(pair[1]).close()
    assert len(list(Path("/proc/self/fd").iterdir())) == before


def test_receive_returns_none_after_agent_exits(pair: tuple[socket.socket, socket.socket]) -> None:
    pair[0].close()
    assert receive_request(pair[1]) is None
