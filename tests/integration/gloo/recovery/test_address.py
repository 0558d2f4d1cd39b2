"""Tests a rank that still connects to the address of its rank zero after another job's pod has taken it."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

pytest.importorskip("torch")

from dev.ports import allocate_port
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from support.harness.gloo_ranks import DEADLINE, Ranks, checkpoint_digests, rank_variables

pytestmark = pytest.mark.torch

STEPS = 12
TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=(f"--steps={STEPS}",),
    checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
)


def test_rank_of_another_job_cannot_join_or_disturb_group(tmp_path: Path) -> None:
    port = allocate_port()
    env_a = {"MASTER_PORT": str(port), "TORCHELASTIC_RUN_ID": "job-a"}
    env_b = env_a | {"TORCHELASTIC_RUN_ID": "job-b"}
    with (
        Ranks(
            tmp_path / "a", TASK, 0, job_dir=tmp_path / "stray", supervised=True, env=env_a, snapshot_steps=1
        ) as stray,
        Ranks(tmp_path / "b", TASK, 0, job_dir=tmp_path / "job", env=env_b) as other,
    ):
        start_rank(stray, 1)
        start_rank(other, 0)
        wait_for_client(port)
        start_rank(other, 1)
        assert other.wait_for_exit() == [0, 0], other.output(0)
        failure = stray.wait_for(lambda rank, body: isinstance(body, Failure))
        assert failure.failure_class is FailureClass.NETWORK and not stray.reports.restores, "it joined no group"
    with Ranks(tmp_path / "undisturbed", TASK, 2, job_dir=tmp_path / "undisturbed-job") as undisturbed:
        assert undisturbed.wait_for_exit() == [0, 0]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "undisturbed-job", STEPS)


def start_rank(group: Ranks, rank: int) -> None:
    """Start one rank of a group of two."""
    group.processes.append(group._start(rank, group._env | rank_variables(rank, 2)))


def wait_for_client(port: int) -> None:
    """Wait until another process is connected to the port."""
    deadline, suffix, established = time.monotonic() + DEADLINE, f":{port:04X}", "01"
    while True:
        tables = [Path(f"/proc/net/{name}").read_text().splitlines()[1:] for name in ("tcp", "tcp6")]
        rows = [line.split() for table in tables for line in table]
        connections = [row for row in rows if row[1].endswith(suffix) and row[3] == established]
        if len(connections) >= 2:  # Rank 0 is a client of its own store.
            return
        assert time.monotonic() < deadline, "no rank connected"
        time.sleep(0.01)
