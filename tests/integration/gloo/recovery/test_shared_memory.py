"""Tests a rank with a loader process when /dev/shm is full."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from support.harness.agent_process import AgentProcess, until

pytestmark = pytest.mark.torch


def limit_shared_memory(size: str) -> tuple[str, ...]:
    """Return a command prefix that gives the agent and its children a /dev/shm of this size."""
    return ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size={size} shm /dev/shm && exec "$@"', "sh")


@pytest.mark.parametrize(
    ("size", "words"), [("4k", "Raise spec.sharedMemory"), ("64k", "unable to allocate shared memory")]
)
async def test_full_shared_memory_is_named_in_failure(tmp_path: Path, size: str, words: str) -> None:
    """It fills up either when the loader starts or with the first batches."""
    if shutil.which("unshare") is None:
        pytest.skip("no unshare here")
    run = RunConfig(
        entrypoint="support.tasks.basic:build", args=("--loaders=1",), processes_per_worker=1, grace_seconds=6.0
    )
    agent = AgentProcess(tmp_path, run, volume=tmp_path / "volume").start(wrap=limit_shared_memory(size))
    try:
        await until(lambda: "failed: " in agent.output, "a failure", seconds=90)
        assert await agent.wait_for_exit() == 1, agent.output
        failure = agent.termination_report.failure
        assert failure is not None and failure.failure_class is FailureClass.CODE, agent.output
        assert words in failure.message, agent.output
    finally:
        agent.cleanup()
