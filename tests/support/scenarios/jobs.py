"""Helpers for tests that run a whole job with a sharded model, kill ranks and inspect its checkpoints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.task.checkpoint.restore import assemble
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests, checkpoint_files

STEPS = 12
JOB = RunConfig(
    entrypoint="support.tasks.parallel:build",
    args=(f"--steps={STEPS}",),
    checkpoint=CheckpointConfig(every_steps=5, asynchronous=False),
    strategy=StrategyConfig(max_grad_norm=0.5),
    evaluation=EvaluationConfig(every_steps=4),
)
SNAPSHOT_JOB = replace(
    JOB, args=(*JOB.args, "--dropout=0.2", "--planned=true"), snapshot_every_steps=3, evaluation=EvaluationConfig()
)
"""A job with dropout that takes snapshots after steps 3, 5 (with the checkpoint) and 6."""
TRANSFORMER_JOB = replace(JOB, entrypoint="support.tasks.parallel:build_sequences")
TWO_PER_WORKER = {"LOCAL_WORLD_SIZE": "2"}


def with_args(config: RunConfig, *args: str) -> RunConfig:
    return replace(config, args=(*config.args, *args))


def with_strategy(config: RunConfig, **fields: Any) -> RunConfig:
    return replace(config, strategy=replace(config.strategy, **fields))


def with_parallelism(config: RunConfig, **fields: Any) -> RunConfig:
    return with_strategy(config, parallelism=Parallelism(**fields))


def with_pipeline(config: RunConfig, schedule: str = "1f1b", **fields: Any) -> RunConfig:
    """Add a pipeline, by default of two stages and four microbatches."""
    return with_parallelism(config, **{"stages": 2, "microbatches": 4, "schedule": schedule, **fields})


def with_gates(config: RunConfig, folder: Path, calls: Sequence[int], rank: int) -> RunConfig:
    """Make a rank wait at a `StepGate` before each of these calls of the loss.

    Calls are numbered from -1. There is one per step, or in a pipeline one per microbatch that has samples.
    """
    return with_args(config, f"--gate_dir={folder}", f"--trigger_steps={list(calls)}", f"--rank={rank}")


def run_job(folder: Path, name: str, config: RunConfig, world: int, **options: Any) -> Ranks:
    """Run a job in `folder / name`, and assert that it succeeds."""
    with Ranks(folder / f"{name}-logs", config, world, job_dir=folder / name, **options) as ranks:
        assert_succeeds(ranks)
        return ranks


def assert_succeeds(ranks: Ranks) -> None:
    assert ranks.wait_for_exit() == [0] * ranks.world, "\n".join(ranks.output(rank) for rank in range(ranks.world))


def start_paused(
    folder: Path,
    config: RunConfig,
    world: int,
    *calls: int,
    snapshot_steps: int | None,
    rank: int | None = None,
    **options: Any,
) -> tuple[Ranks, StepGate]:
    """Start the job `folder / "job"`, and return when it waits at the first of `calls`.

    By default, the rank that waits is the last one that computes the loss. With zeroBubble that is rank 0.
    """
    gate = StepGate(folder, calls[0])
    if rank is None:
        rank = 0 if config.strategy.parallelism.schedule == "zeroBubble" else world - 1
    config = with_gates(config, folder, calls, rank)
    ranks = Ranks(
        folder / "logs",
        config,
        world,
        job_dir=folder / "job",
        supervised=True,
        snapshot_steps=snapshot_steps,
        **options,
    )
    gate.wait_for_rank()
    return ranks, gate


def open_for_good(gate: StepGate) -> None:
    """Open a gate, also for the next processes, which count their calls from the beginning."""
    gate.remove()
    gate.open()


def stop_ranks(ranks: Ranks, gate: StepGate) -> int:
    """Stop a paused job as before a resize, open the gate for good, and return the step at which it has stopped."""
    ranks.request_stop()
    open_for_good(gate)
    assert ranks.wait_for_exit()[: ranks.world] == [143] * ranks.world, ranks.output(0)
    return ranks.reports.progress.step


def kill_ranks(ranks: Ranks, gate: StepGate, *victims: int) -> None:
    """Kill ranks of a paused job together with their memory, and open the gate for good."""
    for victim in victims:
        ranks.kill(victim)
    open_for_good(gate)


def kill_and_recover(ranks: Ranks, gate: StepGate, *victims: int) -> None:
    """Kill and replace ranks of a paused job, and assert that it succeeds."""
    with ranks:
        kill_ranks(ranks, gate, *victims)
        ranks.restart(incarnation=2)
        assert_succeeds(ranks)


def list_restores(ranks: Ranks) -> list[tuple[int, str]]:
    """Return the step and source of each restore."""
    return [(restore.step, restore.source) for restore in ranks.reports.restores]


def load_checkpoint(folder: Path, name: str, step: int = STEPS) -> dict[str, Any]:
    path = folder / name / "checkpoints" / f"step-{step:08d}"
    return dict(assemble((file, (path / file).read_bytes()) for file in checkpoint_files(folder / name, step)))


def load_state(folder: Path, name: str, step: int = STEPS) -> dict[str, Tensor]:
    """Return the full model and optimizer tensors of a checkpoint."""
    checkpoint = load_checkpoint(folder, name, step)
    _, tensors = flatten_state({key: checkpoint[key] for key in ("model", "optimizer")})
    return {f"{key}:{name}": value for key, named in tensors.items() for name, value in named.items()}


def assert_state_close(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> None:
    """Compare two states, allowing for what the order of additions changes in 12 steps of AdamW."""
    torch.testing.assert_close(actual, expected, rtol=5e-4, atol=5e-5)


def assert_bitwise_equal(folder: Path, step: int = STEPS) -> None:
    """Assert that the jobs named "job" and "baseline" wrote identical checkpoints."""
    assert checkpoint_digests(folder / "job", step) == checkpoint_digests(folder / "baseline", step)
