"""Runs the tasks of `support.tasks.basic` to completion, and reads or predicts their weights."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import load_file

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_runtime.task.sampler import SampleOrder
from support.harness.gloo_ranks import Ranks

PLAIN = ("--samples=50", "--noise=0", "--dropout=0", "--norm=false")
"""Disables noise, dropout and BatchNorm, so that the result does not depend on the number of ranks."""
TASK = RunConfig(
    entrypoint="support.tasks.basic:build", checkpoint=CheckpointConfig(every_steps=10, asynchronous=False)
)


def run(tmp_path: Path, name: str, config: RunConfig, world: int, **more: object) -> Ranks:
    """Run a group until it succeeds."""
    with Ranks(tmp_path / f"{name}-logs", config, world, job_dir=tmp_path / name, **more) as ranks:  # type: ignore[arg-type]
        assert ranks.wait_for_exit() == [0] * world, ranks.output(0)
        return ranks


def weights(tmp_path: Path, name: str, step: int) -> dict[str, torch.Tensor]:
    """Return the model weights that the job `name` saved at `step`."""
    return load_file(tmp_path / name / "checkpoints" / f"step-{step:08d}" / "model.safetensors")


def expected_ledger(samples: int, batch_size: int, steps: int) -> torch.Tensor:
    """Return the weights that `build_ledger` reaches if each step uses each of its samples once."""
    order, seen = SampleOrder(seed=0, samples=samples, batch_size=batch_size), torch.zeros(samples)
    for step in range(steps):
        batch = order.global_batch(step)
        seen[list(batch)] += 1.0 / len(batch)
    return seen
