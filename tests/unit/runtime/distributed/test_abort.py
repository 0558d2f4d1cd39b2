"""A group's connections are cut from another thread, while their owner may close them and open other things."""

from __future__ import annotations

import fcntl
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from disttrain_runtime.distributed import abort
from disttrain_runtime.distributed.abort import GroupSockets

Pair = tuple[socket.socket, socket.socket]


def joined() -> Pair:
    with socket.create_server(("127.0.0.1", 0)) as server:
        one = socket.create_connection(server.getsockname())
        other, _ = server.accept()
    return one, other


@pytest.fixture
def before() -> Iterator[Pair]:
    one, other = joined()
    with one, other:
        yield one, other


def between_look_and_cut(monkeypatch: pytest.MonkeyPatch, happens: Callable[[], object]) -> None:
    look = abort._list_sockets

    def looked() -> dict[int, str]:
        found = look()
        happens()
        return found

    monkeypatch.setattr(abort, "_list_sockets", looked)


def test_what_was_open_before_stays_and_what_came_after_is_cut(before: Pair) -> None:
    group = GroupSockets()
    one, other = joined()
    with one, other:
        group.abort()
        assert other.recv(1) == b"", "a wait for it has an end"
        before[0].send(b"x")
        assert before[1].recv(1) == b"x"


def test_no_write_fails_on_either_side_until_the_peer_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """gloo tells nobody of a write that fails in its event loop, and whoever waits for that one waits for ever."""
    timers: list[threading.Timer] = []
    monkeypatch.setattr(threading.Timer, "start", lambda timer: timers.append(timer))
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as peer:
        group = GroupSockets()
        with server.accept()[0] as ours:
            group.abort()
            assert ours.recv(1) == b"", "our own wait ends at once"
            ours.sendall(b"x")
        for _ in range(3):  # though its owner has closed it
            peer.sendall(b"an answer")
        assert peer.recv(1) == b"x"
        timers[0].run()
        with suppress(ConnectionResetError):
            assert peer.recv(1) == b""


@pytest.mark.parametrize(
    ("kind", "call", "error"), [(socket.socket, "dup", OSError), (threading.Timer, "start", RuntimeError)]
)
def test_without_room_for_a_descriptor_or_a_thread_the_peer_is_told_at_once(
    kind: type, call: str, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname(), 5) as peer:
        group = GroupSockets()
        with server.accept()[0]:
            monkeypatch.setattr(kind, call, Mock(side_effect=error))
            group.abort()
            assert peer.recv(1) == b""


def test_a_complete_group_knows_that_it_has_lost_a_connection() -> None:
    group = GroupSockets()
    one, other = joined()
    with one, other:
        assert not group.has_lost_peer()
        group.freeze()
        for end in joined():
            end.close()
        assert not group.has_lost_peer(), "that was the user's"
        one.close()
        assert group.has_lost_peer()


def test_what_the_users_code_opens_while_it_trains_is_not_the_groups() -> None:
    group = GroupSockets()
    one, other = joined()
    group.freeze()
    database, server = joined()
    with one, other, database, server:
        group.abort()
        assert other.recv(1) == b""
        database.send(b"x")
        assert server.recv(1) == b"x"


def test_a_number_that_a_locked_file_got_meanwhile_does_not_keep_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fence of the checkpoints, taken by the thread that writes metrics: rank 0 waited for it for ever, for itself."""
    group = GroupSockets()
    one, other = joined()
    locked = os.open(tmp_path / "fence.lock", os.O_RDWR | os.O_CREAT)
    fcntl.flock(locked, fcntl.LOCK_EX)
    between_look_and_cut(monkeypatch, lambda: os.dup2(locked, one.fileno()))
    group.abort()
    assert group.sent() == 0
    for fd in (locked, one.detach()):
        os.close(fd)
    other.close()
    with (tmp_path / "fence.lock").open() as again:
        fcntl.flock(again, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_number_that_another_connection_got_meanwhile_is_left_alone(
    before: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = GroupSockets()
    one, other = joined()
    with one, other:
        between_look_and_cut(monkeypatch, lambda: os.dup2(before[0].fileno(), one.fileno()))
        group.abort()
        before[0].send(b"x")
        assert before[1].recv(1) == b"x"


def test_connections_rest_when_all_that_came_was_read_and_nothing_moves() -> None:
    """A group that is whole may still finish its step, or its last save."""
    group = GroupSockets()
    one, other = joined()
    with one, other:
        assert not group.is_idle(), "one look says nothing"
        assert group.is_idle()
        one.send(b"x")
        assert not group.is_idle()
        assert not group.is_idle(), "it lies there"
        other.recv(1)
        assert group.is_idle()


def test_what_is_not_the_groups_may_move_while_it_rests() -> None:
    group = GroupSockets()
    one, other = joined()
    group.freeze()
    writer, answer = joined()
    with one, other, writer, answer:
        group.is_idle()
        writer.send(b"nobody reads it yet")
        assert group.is_idle()


def test_connections_that_never_rest_are_cut_all_the_same() -> None:
    group = GroupSockets()
    one, other = joined()
    with one, other:
        looks = [bool(one.send(b"x")) and group.is_idle() for _ in range(abort._MAX_IDLE_CHECKS + 1)]
    assert looks == [False] * abort._MAX_IDLE_CHECKS + [True]
