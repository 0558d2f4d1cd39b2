"""Under all-reduce, the optimizer treats a parameter that a step does not use as it would in one process."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from disttrain_runtime.task import Task
from disttrain_runtime.task.sampler import SampleOrder
from support.harness.gloo_group import run_on_ranks
from support.scenarios.reference import train_reference
from support.scenarios.strategies import JoinGroup, RankTrainer

pytestmark = pytest.mark.torch

ROUTES = {
    "late": [(0, 1, 2, 0), (0, 0, 1, 1), (0, 0, 0, 0), (2, 0, 1, 0), (1, 1, 1, 1), (0, 1, 2, 0)],
    "at once": [(0, 0, 0, 0), (0, 0, 1, 1), (2, 0, 0, 0), (2, 0, 1, 0), (1, 1, 1, 1), (0, 1, 2, 0)],
}
"""The expert of each sample of each step. With "late", the warm-up on the first batch uses all experts."""
CONFIGS = {
    "plain": StrategyConfig(),
    "small buckets": StrategyConfig(synchronization=Synchronization(bucket_megabytes=1)),
    "accumulate": StrategyConfig(accumulate=2),
    "compression": StrategyConfig(compression=Compression(method="fp16", error_feedback=False)),
}


class Experts(nn.Module):
    """Runs only the experts that its samples name in their first feature. The first expert needs several buckets."""

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.ModuleList(nn.Sequential(nn.Linear(4, n), nn.Linear(n, 1)) for n in (70_000, 3, 3))

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        return torch.stack([self.experts[int(row[0])](row) for row in inputs])


def build_task(routes: str) -> Task:
    torch.manual_seed(0)
    inputs, order = torch.randn(24, 4), SampleOrder(seed=0, samples=24, batch_size=4)
    for step, experts in enumerate(ROUTES[routes]):
        inputs[list(order.global_batch(step)), 0] = torch.tensor(experts).float()
    # Weight decay and momentum move a parameter whose gradient is zero, but not one without a gradient.
    optimizer = partial(torch.optim.SGD, lr=1e-5, momentum=0.9, weight_decay=1e3)
    data = TensorDataset(inputs, 100 * torch.randn(24, 1))
    return Task(
        model=Experts(), train_data=data, loss=nn.functional.mse_loss, optimizer=optimizer, batch_size=4, steps=6
    )


def measure_errors(join_group: JoinGroup) -> dict[Any, tuple[float, bool]]:
    """Return the largest error of each case, and whether DDP's buckets are still those of the warm-up."""
    results = {}
    for routes in ROUTES:
        _, expected = train_reference(build_task(routes))
        for name, config in CONFIGS.items():
            trainer = RankTrainer(join_group, config, build_task(routes))
            buckets = list_buckets(trainer)
            state = trainer.train(range(6)).done().strategy.model.state_dict()
            error = max(float((state[key] - value).abs().max()) for key, value in expected.items())
            results[routes, name] = error, list_buckets(trainer) == buckets
    return results


def list_buckets(trainer: RankTrainer) -> list[list[int]]:
    buckets = trainer.strategy.plan.ddp.reducer._get_zeros_like_grad_buckets()  # type: ignore[attr-defined]
    return [[id(param) for param in bucket.parameters()] for bucket in buckets]


def test_result_equals_one_process() -> None:
    for results in run_on_ranks(2, measure_errors):
        for case, (error, has_same_buckets) in results.items():
            assert error < (1e-4 if "compression" in case else 1e-6) and has_same_buckets, case
