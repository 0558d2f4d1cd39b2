"""oneMessage trains the same model as a single process under every plan, and recovers from a killed rank."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.scenarios import jobs
from support.scenarios.meshes import MeshCase, train_case, train_reference

pytestmark = pytest.mark.torch

ONE_MESSAGE = Synchronization(method="oneMessage")
PLANS = {
    "replicated": Parallelism(),
    "fsdp": Parallelism(shard="hybrid"),
    "tensor": Parallelism(tensor=2),
    "pipeline": Parallelism(stages=2),
}


@pytest.mark.parametrize("plan", PLANS)
def test_matches_single_process(plan: str) -> None:
    """The last batch of an epoch has one sample, which leaves the other replicas without any."""
    config = StrategyConfig(parallelism=PLANS[plan], synchronization=ONE_MESSAGE, max_grad_norm=0.5)
    case = MeshCase(4, config, samples=33, batch_size=16, per_worker=2)
    weights, *_ = run_on_ranks(4, train_case, case)
    jobs.assert_state_close({name: torch.tensor(value) for name, value in weights.items()}, train_reference(case))


@pytest.mark.parametrize("plan", ["replicated", "tensor"])
def test_recovery_is_bitwise_exact(tmp_path: Path, plan: str) -> None:
    config = jobs.with_strategy(jobs.SNAPSHOT_JOB, parallelism=PLANS[plan], synchronization=ONE_MESSAGE)
    jobs.run_job(tmp_path, "baseline", config, 4)
    ranks, gate = jobs.start_paused(tmp_path, config, 4, 7, snapshot_steps=3)
    jobs.kill_and_recover(ranks, gate, 1)
    assert jobs.list_restores(ranks)[-1][1] == "memory"
    jobs.assert_bitwise_equal(tmp_path)
