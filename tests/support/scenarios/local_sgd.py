"""Helpers that run a job with a local SGD method and read its final weights."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import StrategyConfig, Synchronization
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios.jobs import kill_ranks

WORLD, STEPS = 3, 22
SLOW_RING = "support.tasks.local_sgd:build_with_slow_ring"


def config(method: str, *args: str, save: int = 100, accumulate: int = 1, **fields: Any) -> RunConfig:
    """Return a job with this method. Further keyword arguments are fields of `Synchronization`."""
    return RunConfig(
        entrypoint="support.tasks.local_sgd:build",
        args=(f"--steps={STEPS}", *args),
        checkpoint=CheckpointConfig(every_steps=save, asynchronous=False),
        strategy=StrategyConfig(synchronization=Synchronization(method=method, **fields), accumulate=accumulate),
    )


def run(folder: Path, name: str, config: RunConfig, world: int = WORLD, incarnation: int = 1) -> Ranks:
    """Run a job in `folder / name`, and assert that it succeeds."""
    logs = folder / f"{name}-logs-{incarnation}"
    with Ranks(logs, config, world, job_dir=folder / name, incarnation=incarnation) as ranks:
        assert ranks.wait_for_exit() == [0] * world, ranks.output(0)
        return ranks


def with_pause(config: RunConfig, folder: Path, pause_step: int, rank: int = 1) -> RunConfig:
    """Make a rank wait at a `StepGate` before step `pause_step`."""
    return replace(
        config, args=(*config.args, f"--gate_dir={folder}", f"--trigger_steps=[{pause_step}]", f"--rank={rank}")
    )


def weights(folder: Path, name: str, step: int = STEPS) -> Tensor:
    """Return the model of a checkpoint as one vector."""
    tensors = load_file(folder / name / "checkpoints" / f"step-{step:08d}" / "model.safetensors")
    order = sorted(tensors, key=lambda key: (int(key.split(".")[0]), key.endswith("bias")))
    return torch.cat([tensors[key].flatten() for key in order]).double()


def kill_rank_before_step_13(folder: Path, config: RunConfig) -> Ranks:
    """Start a job, and kill rank 1 before step 13."""
    gate = StepGate(folder, 13)
    ranks = Ranks(
        folder / "logs",
        with_pause(config, folder, 13),
        WORLD,
        job_dir=folder / "job",
        supervised=True,
        snapshot_steps=1,
    )
    gate.wait_for_rank()
    kill_ranks(ranks, gate, 1)
    return ranks
