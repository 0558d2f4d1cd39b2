"""midrange follows its formula under every plan."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.scenarios import jobs
from support.scenarios.meshes import MeshCase, ReferenceTrainer, train_case

pytestmark = pytest.mark.torch

PLANS = {
    "replicated": Parallelism(),
    "fsdp": Parallelism(shard="hybrid"),
    "tensor": Parallelism(tensor=2),
    "pipeline": Parallelism(stages=2),
}


@pytest.mark.parametrize("plan", PLANS)
def test_matches_formula(plan: str) -> None:
    config = StrategyConfig(parallelism=PLANS[plan], synchronization=Synchronization(method="midrange"))
    case = MeshCase(4, config, per_worker=2, use_sgd=True)
    count = 4 if plan == "replicated" else 2
    replicas = [ReferenceTrainer(case, index, count) for index in range(count)]
    for step in range(case.steps):
        for replica in replicas:
            replica.step(step)
        if (step + 1) % 2 == 0 or step + 1 == case.steps:
            values = torch.stack([replica.get_parameters() for replica in replicas])
            for replica in replicas:
                replica.set_parameters((values.amin(0) + values.amax(0)) / 2)
    weights, *_ = run_on_ranks(4, train_case, case)
    expected = replicas[0].task.model.state_dict()
    jobs.assert_state_close({name: torch.tensor(value) for name, value in weights.items()}, expected)
