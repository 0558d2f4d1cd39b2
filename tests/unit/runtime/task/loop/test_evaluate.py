"""Tests that metrics cover the whole evaluation data, however it is divided."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from torch import nn
from torch.utils.data import TensorDataset

from disttrain_contract.env import RunConfig
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.loop.evaluate import dry_run_evaluation, evaluate
from disttrain_runtime.task.strategies import make_strategy
from disttrain_runtime.task.strategies.strategy import DataParallelInfo

pytestmark = pytest.mark.torch


class RecordingModel(nn.Module):
    """A model with one frozen layer that records the size of its inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.frozen = nn.Linear(2, 1), nn.BatchNorm1d(2).eval()
        self.sizes: list[int] = []

    @override
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.sizes.append(len(x))
        return self.layer(self.frozen(x)) + torch.rand(1)


def make_task(**more: Any) -> Task:
    torch.manual_seed(1)
    data = TensorDataset(torch.randn(9, 2), torch.randn(9, 1))
    sgd = partial(torch.optim.SGD, lr=0.1)
    fields = {"model": RecordingModel(), "metrics": {"error": lambda o, t: (o - t).abs().squeeze()}} | more
    return Task(
        train_data=data, eval_data=data, loss=nn.functional.mse_loss, optimizer=sgd, batch_size=8, steps=1, **fields
    )


def evaluate_alone(task: Task, microbatches: int = 1) -> tuple[dict[str, float], list[Phase]]:
    phases: list[Phase] = []
    with single_rank_group():
        metrics = evaluate(
            task, task.model, Group(0, 1, torch.device("cpu")), DataParallelInfo(0, 1, 0), phases.append, microbatches
        )
    return metrics, phases


def test_evaluation_uses_microbatch_size() -> None:
    """The last batch has one sample, whose dimension the metric squeezes away."""
    unsplit, split = make_task(), make_task()
    (metrics, phases), (again, _) = evaluate_alone(unsplit), evaluate_alone(split, microbatches=4)
    assert (unsplit.model.sizes, split.model.sizes) == ([8, 1], [2, 2, 2, 2, 1])
    assert again.keys() == metrics.keys() == {"evalLoss", "error"}
    assert phases[0] is Phase.EVALUATING, "before the first samples are fetched"


def test_evaluation_keeps_modes_and_is_repeatable() -> None:
    task = make_task()
    first, _ = evaluate_alone(task)
    assert task.model.training and not task.model.frozen.training
    torch.manual_seed(7)
    assert evaluate_alone(task)[0] == first


def test_dry_run_detects_averaged_metric() -> None:
    def dry_run(metric: Any, ranks: int = 2) -> None:
        task = make_task(metrics={"error": metric})
        config = WorkerConfig(
            rank_info=RankInfo(rank=0, world_size=ranks, local_rank=0),
            identity=JobIdentity(),
            run=RunConfig(entrypoint="a:b"),
        )
        with single_rank_group():
            dry_run_evaluation(task, make_strategy(StrategyConfig(), task, torch.device("cpu")), config)

    dry_run(lambda o, t: (o - t).abs().squeeze())
    dry_run(lambda o, t: torch.linalg.inv(o))  # This needs more than two samples.
    dry_run(lambda o, t: (o - t).abs().mean(), ranks=8)  # Each batch has one sample here.
    with pytest.raises(TaskError, match="metric 'error' must return one value per sample"):
        dry_run(lambda o, t: (o - t).abs().mean())
