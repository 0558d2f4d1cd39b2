"""Tests counting the bytes of sockets while their owner closes them and opens other files."""

from __future__ import annotations

import fcntl
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from disttrain_runtime.distributed import traffic
from disttrain_runtime.distributed.traffic import GroupSockets

Pair = tuple[socket.socket, socket.socket]


def connect_pair() -> Pair:
    with socket.create_server(("127.0.0.1", 0)) as server:
        one = socket.create_connection(server.getsockname(), 5)
        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        other, _ = server.accept()
    return one, other


def run_after_listing(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    real_list = traffic._list_sockets

    def list_then_act() -> dict[int, str]:
        sockets = real_list()
        action()
        return sockets

    monkeypatch.setattr(traffic, "_list_sockets", list_then_act)


def test_reused_descriptor_does_not_keep_file_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The metrics thread once locked the checkpoint fence under a reused descriptor, and rank 0 deadlocked."""
    group = GroupSockets()
    one, other = connect_pair()
    locked = os.open(tmp_path / "fence.lock", os.O_RDWR | os.O_CREAT)
    fcntl.flock(locked, fcntl.LOCK_EX)
    run_after_listing(monkeypatch, lambda: os.dup2(locked, one.fileno()))
    assert group.sent() == 0
    for fd in (locked, one.detach()):
        os.close(fd)
    other.close()
    with (tmp_path / "fence.lock").open() as again:
        fcntl.flock(again, fcntl.LOCK_EX | fcntl.LOCK_NB)
