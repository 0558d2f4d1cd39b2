"""Tests aborting a group's sockets from another thread, while their owner closes them and opens other files."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from disttrain_runtime.distributed import abort
from disttrain_runtime.distributed.traffic import GroupSockets

Pair = tuple[socket.socket, socket.socket]


def set_gloo_options(connection: socket.socket) -> socket.socket:
    connection.settimeout(5)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        connection.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", 1800, 0))
    return connection


def connect_pair() -> Pair:
    one, other = connect_user_pair()
    return set_gloo_options(one), set_gloo_options(other)


def connect_user_pair() -> Pair:
    with socket.create_server(("127.0.0.1", 0)) as server:
        one = socket.create_connection(server.getsockname(), 5)
        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        other, _ = server.accept()
    return one, other


@pytest.fixture
def preexisting() -> Iterator[Pair]:
    one, other = connect_pair()
    with one, other:
        yield one, other


def run_after_listing(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    real_list = abort._list_sockets

    def list_then_act() -> dict[int, str]:
        sockets = real_list()
        action()
        return sockets

    monkeypatch.setattr(abort, "_list_sockets", list_then_act)


def test_abort_spares_preexisting_sockets(preexisting: Pair) -> None:
    group = GroupSockets()
    one, other = connect_pair()
    with one, other:
        group.abort()
        assert other.recv(1) == b"", "a wait for it has an end"
        preexisting[0].send(b"x")
        assert preexisting[1].recv(1) == b"x"


def test_writes_succeed_until_linger_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that fails in gloo's event loop is not reported, so its waiter would block forever."""
    timers: list[threading.Timer] = []
    monkeypatch.setattr(threading.Timer, "start", lambda timer: timers.append(timer))
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as peer:
        group = GroupSockets()
        with set_gloo_options(server.accept()[0]) as local:
            group.abort()
            assert local.recv(1) == b"", "our own wait ends at once"
            local.sendall(b"x")
        for _ in range(3):  # This works although the owner has closed the socket.
            peer.sendall(b"an answer")
        assert peer.recv(1) == b"x"
        timers[0].run()
        with suppress(ConnectionResetError):
            assert peer.recv(1) == b""


@pytest.mark.parametrize(
    ("kind", "call", "error"), [(socket.socket, "dup", OSError), (threading.Timer, "start", RuntimeError)]
)
def test_peer_is_closed_at_once_without_descriptor_or_thread(
    kind: type, call: str, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname(), 5) as peer:
        group = GroupSockets()
        with set_gloo_options(server.accept()[0]):
            monkeypatch.setattr(kind, call, Mock(side_effect=error))
            group.abort()
            assert peer.recv(1) == b""


def test_group_detects_lost_peer() -> None:
    group = GroupSockets()
    one, other = connect_pair()
    with one, other:
        assert not group.has_lost_peer()
        group.record_peers()
        for end in connect_pair():
            end.close()
        assert not group.has_lost_peer(), "that was a subgroup's"
        one.close()
        assert group.has_lost_peer()


def test_abort_spares_user_connections() -> None:
    group = GroupSockets()
    one, other = connect_pair()
    database, server = connect_user_pair()
    with one, other, database, server:
        group.abort()
        assert other.recv(1) == b""
        database.send(b"x")
        assert server.recv(1) == b"x"


def test_reused_descriptor_does_not_keep_file_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The metrics thread once locked the checkpoint fence under a reused descriptor, and rank 0 deadlocked."""
    group = GroupSockets()
    one, other = connect_pair()
    locked = os.open(tmp_path / "fence.lock", os.O_RDWR | os.O_CREAT)
    fcntl.flock(locked, fcntl.LOCK_EX)
    run_after_listing(monkeypatch, lambda: os.dup2(locked, one.fileno()))
    group.abort()
    assert group.sent() == 0
    for fd in (locked, one.detach()):
        os.close(fd)
    other.close()
    with (tmp_path / "fence.lock").open() as again:
        fcntl.flock(again, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_reused_descriptor_of_other_socket_is_spared(preexisting: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    group = GroupSockets()
    one, other = connect_pair()
    with one, other:
        run_after_listing(monkeypatch, lambda: os.dup2(preexisting[0].fileno(), one.fileno()))
        group.abort()
        preexisting[0].send(b"x")
        assert preexisting[1].recv(1) == b"x"


def test_group_is_idle_without_traffic_or_unread_data() -> None:
    """An intact group may still complete its step or its last checkpoint."""
    group = GroupSockets()
    one, other = connect_pair()
    with one, other:
        assert not group.is_idle(), "the first check has nothing to compare with"
        assert group.is_idle()
        one.send(b"x")
        assert not group.is_idle()
        assert not group.is_idle(), "the byte is unread"
        other.recv(1)
        assert group.is_idle()


def test_other_sockets_do_not_affect_idleness() -> None:
    group = GroupSockets()
    one, other = connect_pair()
    writer, answer = connect_user_pair()
    with one, other, writer, answer:
        group.is_idle()
        writer.send(b"nobody reads it yet")
        assert group.is_idle()


def test_busy_group_counts_as_idle_eventually() -> None:
    group = GroupSockets()
    one, other = connect_pair()
    with one, other:
        results = [bool(one.send(b"x")) and group.is_idle() for _ in range(abort._MAX_IDLE_CHECKS + 1)]
    assert results == [False] * abort._MAX_IDLE_CHECKS + [True]
