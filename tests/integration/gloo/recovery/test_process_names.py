"""Tests that a worker's process name follows its rank."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import pytest

pytest.importorskip("torch")

from dev.ports import allocate_port
from disttrain_contract import env as contract
from disttrain_contract.env import RunConfig
from support.harness.gloo_ranks import rank_variables

pytestmark = pytest.mark.torch

ROOT = Path(__file__).resolve().parents[4]
RUN = RunConfig(entrypoint="support.tasks.basic:build", args=("--steps=4",))


@contextmanager
def start_worker(**environment: str) -> Iterator[Callable[[], str]]:
    """Start a rank whose peers never come. Yield a function that reads its name."""
    agent_end, rank_end = socket.socketpair()
    defaults = {
        contract.RUN: json.dumps(asdict(RUN)), contract.REPORT_FD: str(rank_end.fileno()), contract.INCARNATION: "1",
        "DISTTRAIN_JOB": "test", "DISTTRAIN_JOB_UID": "uid-1", "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(allocate_port()),
        "PYTHONPATH": f"{ROOT / 'trainer_image'}:{ROOT / 'tests'}:{ROOT}",
    }  # fmt: skip
    process = subprocess.Popen(
        [sys.executable, "-m", "disttrain_runtime.worker"],
        env=dict(os.environ) | defaults | environment, pass_fds=(rank_end.fileno(),),
    )  # fmt: skip
    rank_end.close()
    try:
        yield lambda: Path(f"/proc/{process.pid}/comm").read_text().strip()
    finally:
        process.kill()
        process.wait()
        agent_end.close()


def wait_for_name(name: Callable[[], str], expected: str) -> None:
    deadline = time.monotonic() + 60
    while (current := name()) != expected:
        assert time.monotonic() < deadline, f"it is still called {current}"
        time.sleep(0.02)


def test_process_is_named_after_its_rank() -> None:
    with start_worker(**rank_variables(1, 2)) as name:
        wait_for_name(name, "rank-1")
