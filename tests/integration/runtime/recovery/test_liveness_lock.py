"""Tests that the liveness lock reports a rank's death before the rank is reaped."""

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

from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_runtime.rank.heartbeat import HeartbeatPage
from disttrain_runtime.system import procfs
from support.harness.agent_process import ROOT, TIMEOUT_SECONDS

RANK = """
import os, sys
from disttrain_runtime.rank.heartbeat import Heartbeat
heartbeat = Heartbeat.from_env(os.environ)
print("alive", flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def heartbeat_page() -> Iterator[HeartbeatPage]:
    heartbeat_page = HeartbeatPage()
    yield heartbeat_page
    with suppress(OSError):  # The test has already closed it.
        heartbeat_page.close()


@pytest.fixture
def rank(heartbeat_page: HeartbeatPage) -> Iterator[subprocess.Popen[bytes]]:
    environment = os.environ | {HEARTBEAT_FILE: heartbeat_page.path, "PYTHONPATH": str(ROOT / "trainer_image")}
    with subprocess.Popen(
        [sys.executable, "-c", RANK], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == b"alive\n"
        yield process
        process.kill()


def test_kill_is_detected_before_reaping(heartbeat_page: HeartbeatPage, rank: subprocess.Popen[bytes]) -> None:
    dead = Event()
    heartbeat_page.watch_for_exit(dead.set)
    assert not dead.wait(0.1) and not procfs.is_killed(rank.pid)
    os.kill(rank.pid, signal.SIGKILL)
    assert dead.wait(TIMEOUT_SECONDS) and procfs.is_killed(rank.pid)
    assert Path(f"/proc/{rank.pid}").exists(), "not reaped"


def test_normal_exit_is_not_kill(heartbeat_page: HeartbeatPage, rank: subprocess.Popen[bytes]) -> None:
    dead = Event()
    heartbeat_page.watch_for_exit(dead.set)
    assert rank.stdin is not None
    rank.stdin.close()
    assert dead.wait(TIMEOUT_SECONDS) and not procfs.is_killed(rank.pid)
    assert rank.wait() == 0 and not procfs.is_killed(rank.pid), "the process is reaped"


def test_detection_works_after_page_is_closed(rank: subprocess.Popen[bytes], heartbeat_page: HeartbeatPage) -> None:
    dead = Event()
    heartbeat_page.watch_for_exit(dead.set)
    heartbeat_page.clear_stacks()
    heartbeat_page.close()
    rank.kill()
    assert dead.wait(TIMEOUT_SECONDS)
