"""Trains hub models with real workers, and compares the results with a plain loop.

Importing transformers takes longer than training these models. One process therefore imports it and forks the ranks of
all jobs.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from support.harness import gloo_ranks

STRATEGIES = {
    "all-reduce": StrategyConfig(),
    "full shard": StrategyConfig(parallelism=Parallelism(shard="full")),
    "tensor 2": StrategyConfig(parallelism=Parallelism(tensor=2)),
    "pipeline 2": StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2)),
}


@dataclass(frozen=True)
class Job:
    """A job on two ranks, and how its reference splits a batch (see `train_reference`).

    Attributes:
        entrypoint: A function of `name` that returns a task.
    """

    name: str
    strategy: StrategyConfig
    replicas: int = 1
    microbatches: int = 1
    entrypoint: str = "support.tasks.hub_models:build"


def assert_all_match(jobs: Mapping[object, Job], folder: Path) -> None:
    """Run the jobs one after another, with their files under `folder`, and compare each with its reference."""
    with ProcessPoolExecutor(1, mp_context=gloo_ranks.MP_CONTEXT) as pool:
        found = {key: pool.submit(_run_job, job, folder / str(n)).result() for n, (key, job) in enumerate(jobs.items())}
    assert not any(found.values()), "\n".join(f"{key}: {line}" for key, lines in found.items() for line in lines)


def _run_job(job: Job, folder: Path) -> list[str]:
    from disttrain_runtime.task.rng import RngStream, reseed
    from support.scenarios.jobs import load_checkpoint
    from support.scenarios.reference import find_differences, train_reference

    reseed(0, RngStream.BUILD, 0, 0)
    task = resolve_name(job.entrypoint)(job.name)
    initial, expected = train_reference(task, job.replicas, job.microbatches)  # This also imports what ranks need.
    gloo_ranks.MP_CONTEXT = multiprocessing.get_context("fork")  # type: ignore[assignment]
    checkpoint = CheckpointConfig(every_steps=1000, asynchronous=False)
    run = RunConfig(
        entrypoint=job.entrypoint, args=(f"--name={job.name}",), strategy=job.strategy, checkpoint=checkpoint
    )
    with gloo_ranks.Ranks(folder / "logs", run, 2, job_dir=folder / "job") as ranks:
        if (codes := ranks.wait_for_exit()) != [0, 0]:
            return [f"exit codes {codes}", ranks.output(0), ranks.output(1)]
    return find_differences(load_checkpoint(folder, "job", task.total_steps)["model"], initial, expected)
