"""Tests that a rank from the fork server computes the same bytes as one that is executed."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from support.harness.agent_process import AgentProcess, until

pytestmark = pytest.mark.torch

THREADS = "2"
"""With more than one thread, the way sums are split shows in their last bits."""
DISABLE_FORK_SERVER = "from disttrain_runtime.agent.launching import launch; launch.PRELOAD = ('no_such_module',)\n"
TASK = RunConfig(
    entrypoint="tests.integration.gloo.recovery.test_fork_server:build",
    args=("--steps=12", "--width=512"),
    processes_per_worker=1,
    checkpoint=CheckpointConfig(every_steps=6, asynchronous=False),
)


def build(steps: int, width: int):  # type: ignore[no-untyped-def]
    """Build the basic task, and print how many threads torch and NumPy use."""
    import threading

    import numpy as np
    import torch

    from support.tasks.basic import build as build_task

    numbers = np.random.default_rng(0).random((600, 600))
    product = hashlib.sha256((numbers @ numbers).tobytes()).hexdigest()
    native = len(list(Path("/proc/self/task").iterdir())) - threading.active_count()
    print(f"computes with torch {torch.get_num_threads()}, native {native}, numpy {product}", flush=True)
    return build_task(steps=steps, width=width, batch_size=64, samples=256)


async def train(folder: Path, before: str) -> tuple[str, dict[str, str], str]:
    folder.mkdir()
    agent = AgentProcess(folder, TASK, volume=folder / "volume").start(before=before)
    try:
        ended: Callable[[], bool] = lambda: agent.termination_log.stat().st_size > 0  # noqa: E731
        for _ in range(8):  # Importing torch is slow on a busy machine.
            try:
                await until(ended)
                break
            except AssertionError:
                continue
        assert await agent.wait_for_exit() == 0, agent.output
    finally:
        agent.cleanup()
    steps = sorted((folder / "volume/mnist/checkpoints").glob("step-*/*.safetensors"))
    digests = {f"{p.parent.name}/{p.name}": hashlib.sha256(p.read_bytes()).hexdigest() for p in steps}
    (threads,) = [line for line in agent.output.splitlines() if "computes with" in line]
    return agent.output, digests, threads


async def test_forked_rank_matches_executed_rank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", THREADS)
    forked_output, forked, forked_threads = await train(tmp_path / "forked", "")
    executed_output, executed, executed_threads = await train(tmp_path / "executed", DISABLE_FORK_SERVER)
    assert "imported the program's libraries" in forked_output and "executed" not in forked_output, forked_output
    assert "ranks will be executed" in executed_output
    assert forked_threads == executed_threads and f"torch {THREADS}," in forked_threads
    assert len(forked) >= 2 and forked == executed
