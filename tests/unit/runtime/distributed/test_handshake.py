"""Tests that a rank's listener admits only ranks, and that attackers can neither exhaust nor block it."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

pytest.importorskip("torch")

from disttrain_runtime.distributed import handshake
from disttrain_runtime.distributed.handshake import _HELLO, MAX_PENDING, MESSAGE_BYTES, Transcript
from disttrain_runtime.distributed.links import Links
from disttrain_runtime.errors import PeerGoneError, UnknownPeerError
from support.harness.linked_ranks import link_threads, open_links, run_ranks

pytestmark = pytest.mark.torch

CHANNEL = 5
ZEROS = bytes(MESSAGE_BYTES)
Ranks = tuple[Links, Links]


@pytest.fixture
def ranks(monkeypatch: pytest.MonkeyPatch) -> Iterator[Ranks]:
    monkeypatch.setattr(handshake, "HANDSHAKE_SECONDS", 3600)
    with open_links(0, 2) as first, open_links(1, 2) as second:
        second.addresses[0] = first.address
        yield first, second


def read(connection: socket.socket, size: int = MESSAGE_BYTES) -> bytes:
    return connection.recv(size, socket.MSG_WAITALL)


def assert_first_message_is_genuine(ranks: Ranks) -> None:
    ranks[1].connect(0, CHANNEL).sendall(b"genuine")
    assert ranks[0].accept(1, CHANNEL).recv(16) == b"genuine"


def test_answer_of_another_listener_admits_no_attacker(ranks: Ranks, caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_connection(ranks[0].address) as first, socket.create_connection(ranks[1].address) as second:
        nonces = read(first), read(second)
        second.sendall(_HELLO.pack(0, CHANNEL, nonces[0], ZEROS))
        answer = read(second)
        first.sendall(_HELLO.pack(1, CHANNEL, nonces[1], answer))
        assert (answer, read(first), read(first)) == (ZEROS, ZEROS, b"")
    assert "rank 1 does not have the job's secret" in caplog.text
    assert_first_message_is_genuine(ranks)


def test_proof_covers_role_and_transcript() -> None:
    base = Transcript(("gloo",), 1, 0, b"a", b"b")
    changes = {"context": ("host", 1, 1), "client": 2, "server": 2, "client_nonce": b"c", "server_nonce": b"c"}
    transcripts = [
        base,
        Transcript(("gloo",), 0, 1, b"b", b"a"),
        *(replace(base, **{k: v}) for k, v in changes.items()),
    ]
    proofs = [t.compute_proof("secret", is_client=role) for t in transcripts for role in (True, False)]
    assert len(set(proofs)) == len(proofs)


def test_false_listener_can_neither_relay_nor_reflect(ranks: Ranks) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as executor:
        ranks[1].addresses[0] = listener.getsockname()
        connecting = executor.submit(ranks[1].connect, 0, CHANNEL)
        with listener.accept()[0] as client, socket.create_connection(ranks[0].address) as server:
            client.sendall(read(server))
            hello = read(client, _HELLO.size)
            server.sendall(hello)
            client.sendall(hello[-MESSAGE_BYTES:])
            with pytest.raises(UnknownPeerError, match="rank 0 does not have the job's secret"):
                connecting.result()
            ranks[1].close()
            assert (read(server), read(client)) == (ZEROS, b"")


def test_wrong_secret_is_refused_and_logged_once(ranks: Ranks, caplog: pytest.LogCaptureFixture) -> None:
    with open_links(1, 2, "guess") as attacker:
        attacker.addresses[0] = ranks[0].address
        for _ in range(3):
            with pytest.raises(PeerGoneError):
                attacker.connect(0, CHANNEL).sendall(b"forged")
    assert caplog.text.count("refused a connection") == 1
    assert_first_message_is_genuine(ranks)


def test_idle_attackers_displace_only_each_other(ranks: Ranks) -> None:
    threads = set(threading.enumerate())
    with ExitStack() as stack:
        slow = stack.enter_context(socket.create_connection(ranks[0].address, source_address=("127.0.0.2", 0)))
        attackers = [stack.enter_context(socket.create_connection(ranks[0].address)) for _ in range(3 * MAX_PENDING)]
        assert all(map(read, attackers))
        assert not any(map(read, attackers[:-MAX_PENDING]))
        assert set(threading.enumerate()) <= threads
        handshake.authenticate_to_server(slow, "secret", 1, 0, CHANNEL + 1)
        assert_first_message_is_genuine(ranks)


def test_incomplete_handshake_expires(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_connection(ranks[0].address) as attacker:
        read(attacker)
        attacker.sendall(b"x")
        monkeypatch.setattr(handshake, "HANDSHAKE_SECONDS", 0.1)
        with suppress(ConnectionResetError):
            assert read(attacker) == b""


def test_displaced_ranks_connect_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "MAX_PENDING", 1)
    with link_threads(22) as groups:
        run_ranks(groups[1:], lambda group: group.links.connect(0, CHANNEL).sendall(bytes([group.rank])))
        assert all(groups[0].links.accept(rank, CHANNEL).recv(16) == bytes([rank]) for rank in range(1, 22))
