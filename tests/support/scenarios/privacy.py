"""Helpers for tests that run private jobs with a known secret and inspect their ledgers."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from opacus.accountants import PRVAccountant
from torch import Tensor

from disttrain_contract.env import JOB_SECRET, RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Parallelism, Privacy
from disttrain_runtime.task.strategies.privacy.accountant import Span
from disttrain_runtime.task.strategies.privacy.keys import derive_secret
from disttrain_runtime.task.strategies.privacy.ledger import LedgerState
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios.jobs import (
    TWO_PER_WORKER,
    assert_bitwise_equal,
    assert_succeeds,
    kill_ranks,
    load_checkpoint,
    with_args,
)

NONCE = b"n" * 32
SECRET = derive_secret("known", NONCE)
REPLICA_PLANS = {
    "tensor": Parallelism(tensor=2),
    "pipeline": Parallelism(stages=2, microbatches=2),
    "hybrid": Parallelism(shard="hybrid"),
}
"""Plans in which a replica has two ranks."""


def make_span(first: int = 0, end: int = 0, run: str = "a", world_size: int = 2) -> Span:
    return Span(run=run, world_size=world_size, noise_multiplier=1.0, sample_rate=0.05, first=first, end=end)


def start_private_job(
    folder: Path, config: RunConfig, world: int, name: str = "job", *, job_secret: str = "known", **options: Any
) -> Ranks:
    """Start a job in `folder / name`. A new job gets a ledger with a known nonce, so that its noise is predictable."""
    job_dir = folder / name
    if not job_dir.exists():
        job_dir.mkdir()
        (job_dir / "privacy.json").write_bytes(LedgerState(NONCE).encode())
    options.setdefault("env", TWO_PER_WORKER if config.strategy.parallelism.shard == "hybrid" else {})
    options["env"] = {**options["env"], JOB_SECRET: job_secret}
    logs = folder / f"{name}-logs-{options.get('incarnation', 1)}"
    return Ranks(logs, config, world, job_dir=job_dir, **options)


def run_private_job(folder: Path, config: RunConfig, world: int, name: str = "job", **options: Any) -> Ranks:
    """Run a job like `start_private_job`, and assert that it succeeds."""
    with start_private_job(folder, config, world, name, **options) as ranks:
        assert_succeeds(ranks)
        return ranks


def with_gate(config: RunConfig, folder: Path, step: int) -> tuple[RunConfig, StepGate]:
    """Make rank 1 of a job in a subfolder of `folder` wait at a gate in this step."""
    # The arguments seed the Poisson batches, so they must not contain the temporary folder. In some runs, rank 1 would
    # otherwise get an empty batch, skip a call of the loss, and reach the gate one step later.
    return with_args(config, "--gate_dir=..", f"--trigger_steps=[{step}]", "--rank=1"), StepGate(folder, step)


def run_through_gate(
    folder: Path, config: RunConfig, world: int, gate: StepGate, name: str = "job", *, kill: bool
) -> None:
    """Run a job up to its gate. Then let it finish, or kill rank 1, which ends the job."""
    with start_private_job(folder, config, world, name) as ranks:
        gate.wait_for_rank()
        if kill:
            ranks.kill(1)
        gate.open()
        if kill:
            ranks.wait_for_exit()
        else:
            assert_succeeds(ranks)


def assert_recovery_is_exact(
    folder: Path,
    config: RunConfig,
    world: int,
    *,
    snapshot_steps: int,
    victim: int,
    fault_step: int,
    back_to: int,
    steps: int,
    epsilon: float,
) -> None:
    """Kill a rank in `fault_step`, and assert that checkpoint, ledger and epsilon match an undisturbed run."""
    config, gate = with_gate(config, folder, fault_step)
    run_through_gate(folder, config, world, gate, "baseline", kill=False)
    with start_private_job(folder, config, world, supervised=True, snapshot_steps=snapshot_steps) as ranks:
        gate.wait_for_rank()
        kill_ranks(ranks, gate, victim)
        ranks.restart(incarnation=2)
        assert_succeeds(ranks)
    assert ranks.reports.of(Restore)[-1] == Restore(step=back_to, source="memory")
    assert_bitwise_equal(folder, steps)
    assert read_spans(folder) == read_spans(folder, "baseline")
    assert ranks.reports.progress.metrics["epsilon"] == pytest.approx(epsilon, rel=1e-9)


def read_spans(folder: Path, name: str = "job") -> tuple[Span, ...]:
    return LedgerState.decode((folder / name / "privacy.json").read_bytes()).spans


def load_model(folder: Path, step: int, name: str = "job") -> dict[str, Tensor]:
    """Return the full model of a checkpoint, however it was sharded."""
    return dict(load_checkpoint(folder, name, step)["model"])


def delete_checkpoints(folder: Path, *steps: int) -> None:
    for step in steps:
        shutil.rmtree(folder / "job" / "checkpoints" / f"step-{step:08d}")


def compute_opacus_epsilon(privacy: Privacy, sample_rate: float, releases: int) -> float:
    accountant = PRVAccountant()
    for _ in range(releases):
        accountant.step(noise_multiplier=privacy.noise_multiplier, sample_rate=sample_rate)
    return float(accountant.get_epsilon(delta=privacy.delta))
