"""Tests a rendezvous at a port that another program is using."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from support.harness.gloo_ranks import Ranks, checkpoint_digests
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed

pytestmark = pytest.mark.torch


def stay_silent(connection: socket.socket) -> None:
    """Keep the connection open."""


def answer_with_http(connection: socket.socket) -> None:
    connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n" * 10)


@contextmanager
def foreign_server(behavior: Callable[[socket.socket], None]) -> Iterator[int]:
    """Run a server that handles each connection with `behavior`, and yield its port."""
    clients: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            with suppress(OSError):
                while True:
                    clients.append(server.accept()[0])
                    behavior(clients[-1])

        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1]
        server.shutdown(socket.SHUT_RDWR)
    for client in clients:
        client.close()


@pytest.mark.parametrize("behavior", [stay_silent, answer_with_http])
def test_port_conflict_is_reported_and_next_group_forms(
    tmp_path: Path, behavior: Callable[[socket.socket], None]
) -> None:
    """Rank 0 reports that it cannot listen. The others retry until the next group is announced."""
    with (
        foreign_server(behavior) as port,
        Ranks(
            tmp_path / "logs",
            TASK,
            WORLD,
            job_dir=tmp_path / "job",
            supervised=True,
            env={"MASTER_PORT": str(port)},
            snapshot_steps=1,
        ) as ranks,
    ):
        failure = ranks.wait_for(lambda rank, body: rank == 0 and isinstance(body, Failure))
        assert failure.failure_class is FailureClass.NETWORK
        assert "address already in use" in failure.message.lower() and str(port) in failure.message
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(1)
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path)
