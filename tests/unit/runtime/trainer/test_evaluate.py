"""Metrics are those of the whole evaluation data, however it is divided."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.utils.data import TensorDataset
from typing_extensions import override

from disttrain_contract.env import RunConfig
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.strategy import DataParallelInfo
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.evaluate import dry_run_evaluation, evaluate
from support.harness.gloo_group import run_on_ranks
from support.tasks.counted import classes, measured

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


@pytest.mark.more
@pytest.mark.parametrize(("samples", "accuracy", "f1"), [(7, 4 / 7, 4 / 7), (1, 1.0, 1.0)])
def test_f1_is_taken_once_from_what_all_ranks_have_counted(samples: int, accuracy: float, f1: float) -> None:
    """Of seven samples one rank has four: together 2 hits, 2 false alarms, 1 miss; the mean of their own would be 0.583. Of a single one the
    other rank has none."""
    first, second = run_on_ranks(2, measured, samples)
    assert first == second
    assert (first["accuracy"], first["f1"]) == (pytest.approx(accuracy), pytest.approx(f1))


def test_rows_of_unequal_length_are_refused_by_name() -> None:
    """torch would add the one number of a batch that has a single class to the counts of every class."""
    with pytest.raises(Exception, match="counts of metric 'classes' returned 1 numbers for one batch and 2 for another"):
        run_on_ranks(1, classes, False)


def test_what_cannot_be_divided_is_no_number() -> None:
    (found,) = run_on_ranks(1, classes, True)
    assert math.isnan(found["classes"])


class Watched(nn.Module):
    """One layer that trains, and one that the task has frozen. Notes what goes in."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.frozen = nn.Linear(2, 1), nn.BatchNorm1d(2).eval()
        self.sizes: list[int] = []

    @override
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.sizes.append(len(x))
        return self.layer(self.frozen(x)) + torch.rand(1)


def a_task(**more: Any) -> Task:
    torch.manual_seed(1)
    data = TensorDataset(torch.randn(9, 2), torch.randn(9, 1))
    sgd = partial(torch.optim.SGD, lr=0.1)
    given = {"model": Watched(), "metrics": {"error": lambda o, t: (o - t).abs().squeeze()}} | more
    return Task(
        train_data=data, eval_data=data, loss=nn.functional.mse_loss, optimizer=sgd, batch_size=8, steps=1, **given
    )


def alone_with(task: Task, parts: int = 1) -> tuple[dict[str, float], list[Phase]]:
    phases: list[Phase] = []
    with single_rank_group():
        found = evaluate(
            task, task.model, Group(0, 1, torch.device("cpu")), DataParallelInfo(0, 1, 0), phases.append, parts
        )
    return found, phases


def test_an_evaluation_needs_no_more_room_than_training() -> None:
    """And the last batch may have one sample, of which a metric has lost the dimension."""
    whole, in_parts = a_task(), a_task()
    (found, phases), (again, _) = alone_with(whole), alone_with(in_parts, parts=4)
    assert (whole.model.sizes, in_parts.model.sizes) == ([8, 1], [2, 2, 2, 2, 1])
    assert again.keys() == found.keys() == {"evalLoss", "error"}
    assert phases[0] is Phase.EVALUATING, "before the first samples are fetched"


def test_what_the_task_has_frozen_stays_so_and_chance_is_the_same_each_time() -> None:
    task = a_task()
    first, _ = alone_with(task)
    assert task.model.training and not task.model.frozen.training
    torch.manual_seed(7)
    assert alone_with(task)[0] == first


def test_a_metric_that_is_a_mean_is_found_before_anything_is_trained() -> None:
    def tried(metric: Any, ranks: int = 2) -> None:
        task = a_task(metrics={"error": metric})
        config = WorkerConfig(
            rank_info=RankInfo(rank=0, world_size=ranks, local_rank=0),
            identity=JobIdentity(),
            run=RunConfig(entrypoint="story"),
        )
        with single_rank_group():
            dry_run_evaluation(task, make_strategy(StrategyConfig(), task, torch.device("cpu")), config)

    tried(lambda o, t: (o - t).abs().squeeze())
    tried(lambda o, t: torch.linalg.inv(o))  # may need more samples than two
    tried(lambda o, t: (o - t).abs().mean(), ranks=8)  # each batch has one sample there
    with pytest.raises(TaskError, match="metric 'error' must return one value per sample"):
        tried(lambda o, t: (o - t).abs().mean())
