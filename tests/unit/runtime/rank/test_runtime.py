"""Tests when the control thread aborts a process group."""

from __future__ import annotations

import json
import socket
import threading
import time
from dataclasses import asdict

import pytest
from typing_extensions import override

pytest.importorskip("torch")

from disttrain_contract import env as contract
from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Reconfigure, encode_reconfigure
from disttrain_contract.stall import Phase
from disttrain_runtime.config import from_env
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.runtime import RankRuntime

pytestmark = pytest.mark.torch


def make_runtime(env: dict[str, str] | None = None) -> RankRuntime:
    run = json.dumps(asdict(RunConfig(entrypoint="a:b")))
    return RankRuntime(from_env({contract.RUN: run, **(env or {})}), Heartbeat())


class CountingSockets(GroupSockets):
    """Idle sockets that only count how often they are aborted."""

    aborts = 0

    @override
    def is_idle(self) -> bool:
        return True

    @override
    def abort(self) -> None:
        self.aborts += 1


def test_abort_never_hits_the_next_group() -> None:
    """The main thread starts the next group after the control thread has decided to abort the old one."""
    runtime, old, new = make_runtime(), CountingSockets(), CountingSockets()
    runtime.sockets = old
    main_thread = threading.Thread(target=runtime._set_sockets, args=(new,))

    def is_superseded() -> bool:
        main_thread.start()
        main_thread.join(0.2)
        return True

    runtime.is_superseded = is_superseded  # type: ignore[method-assign]
    runtime._abort_if_idle()
    main_thread.join(20)
    assert (old.aborts, new.aborts, runtime.sockets is new) == (1, 0, True)


@pytest.mark.parametrize(("superseded", "lost", "aborts"), [(True, True, 1), (True, False, 0), (False, True, 0)])
def test_immediate_abort_needs_newer_incarnation_and_lost_peer(superseded: bool, lost: bool, aborts: int) -> None:
    runtime, sockets = make_runtime(), CountingSockets()
    runtime.sockets = sockets
    runtime.is_superseded, sockets.has_lost_peer = lambda: superseded, lambda: lost  # type: ignore[method-assign]
    runtime.heartbeat.enter(Phase.SAVING)
    runtime._abort_if_peer_lost()
    assert sockets.aborts == 0, "a peer may exit once it has written its shard of the final checkpoint"
    runtime.heartbeat.enter(Phase.BACKWARD)
    assert runtime._abort_if_peer_lost() == (lost or not superseded)
    assert sockets.aborts == aborts


def test_message_sent_before_startup_is_received(monkeypatch: pytest.MonkeyPatch) -> None:
    """The control thread must survive handling it at once, because the next message assigns the rank."""
    real_start = threading.Thread.start

    def start_and_yield(thread: threading.Thread) -> None:
        real_start(thread)
        thread.join(0.2)

    monkeypatch.setattr(threading.Thread, "start", start_and_yield)
    agent_end, rank_end = socket.socketpair()
    with agent_end, rank_end:
        agent_end.sendall(encode_reconfigure(Reconfigure(incarnation=2)))
        runtime = make_runtime({contract.INCARNATION: "1", contract.REPORT_FD: str(rank_end.fileno())})
        deadline = time.monotonic() + 20
        while not runtime.is_superseded():
            assert time.monotonic() < deadline
            time.sleep(0.005)
        agent_end.sendall(encode_reconfigure(Reconfigure(incarnation=2, environment={"RANK": "0"})))
        assert runtime._control is not None
        assert runtime._control.wait_for_environment(1, lambda: time.monotonic() > deadline) == {"RANK": "0"}
