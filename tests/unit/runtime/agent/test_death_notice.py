"""Who is killed is known to be dead before it can be reaped."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Event

import pytest
from tests.support.harness.agent_process import PATIENCE, ROOT

from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_runtime.agent.watchdog import main_thread
from disttrain_runtime.agent.watchdog.heartbeat_page import Board

RANK = """
import os, sys
from disttrain_runtime.recovery.heartbeat import Pulse
pulse = Pulse.from_env(os.environ)
print("alive", flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def board() -> Iterator[Board]:
    board = Board()
    yield board
    with suppress(OSError):  # a test has closed it
        board.close()


@pytest.fixture
def rank(board: Board) -> Iterator[subprocess.Popen[bytes]]:
    environment = os.environ | {HEARTBEAT_FILE: board.path, "PYTHONPATH": str(ROOT / "trainer_image")}
    with subprocess.Popen(
        [sys.executable, "-c", RANK], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == b"alive\n"
        yield process
        process.kill()


def test_a_killed_rank_is_known_to_be_dead_though_nobody_has_reaped_it(
    board: Board, rank: subprocess.Popen[bytes]
) -> None:
    dead = Event()
    board.await_death(dead.set)
    assert not dead.wait(0.1) and not main_thread.is_killed(rank.pid)
    os.kill(rank.pid, signal.SIGKILL)
    assert dead.wait(PATIENCE) and main_thread.is_killed(rank.pid)
    assert Path(f"/proc/{rank.pid}").exists(), "not reaped"


def test_who_ends_by_itself_was_not_killed(board: Board, rank: subprocess.Popen[bytes]) -> None:
    dead = Event()
    board.await_death(dead.set)
    assert rank.stdin is not None
    rank.stdin.close()
    assert dead.wait(PATIENCE) and not main_thread.is_killed(rank.pid)
    assert rank.wait() == 0 and not main_thread.is_killed(rank.pid), "gone altogether"


def test_the_agents_page_may_go_before_the_rank(rank: subprocess.Popen[bytes], board: Board) -> None:
    dead = Event()
    board.await_death(dead.set)
    board.clear_stacks()
    board.close()
    rank.kill()
    assert dead.wait(PATIENCE)
