"""The parts of a recipe that a job cannot provide are refused before training."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau
from torch.optim.swa_utils import AveragedModel

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.loop.callbacks import TaskCallbacks
from disttrain_runtime.task.strategies import make_strategy
from support.tasks.recipes import make_muon_and_adamw, make_plain_task

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")
LOCAL = StrategyConfig(synchronization=Synchronization(method="diLoCo"))
SERVER = StrategyConfig(synchronization=Synchronization(method="parameterServer"))
SHARDED = StrategyConfig(parallelism=Parallelism(shard="full"))


@pytest.mark.parametrize(
    ("config", "fields", "message"),
    [
        (LOCAL, {"extra_state": {"counter": nn.BatchNorm1d(1)}}, "diLoCo does not support extra_state"),
        (LOCAL, {"schedule": ReduceLROnPlateau}, "diLoCo does not support a schedule that is driven by a metric"),
        (SERVER, {"optimizer": make_muon_and_adamw}, "parameterServer does not support several optimizers"),
        (SHARDED, {"extra_state": {"part": nn.Linear(8, 16)}}, r"extra_state\['part'\] has tensors of the same shape"),
        (SHARDED, {"schedule": partial(ReduceLROnPlateau, mode="max")}, "has mode 'max', but it would get the loss"),
        (SHARDED, {"extra_state": {"count": 3}}, r"extra_state\['count'\] must have state_dict"),
        (SHARDED, {"on_step": lambda: None}, "on_step must be a function of one argument"),
        (SHARDED, {"on_evaluation": print}, "on_evaluation is given but eval_data is not"),
    ],
)
def test_unsupported_recipe_is_refused(config: StrategyConfig, fields: dict[str, Any], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        task = make_plain_task(**fields)
        TaskCallbacks(task, make_strategy(config, task, CPU), EvaluationConfig(), 4)


@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize(
    "parallelism", [Parallelism(shard="full"), Parallelism(tensor=2), Parallelism(stages=2, microbatches=2)]
)
def test_copy_of_partitioned_model_is_refused(parallelism: Parallelism, device: str) -> None:
    task = make_plain_task(tensor_plan={"0": "column", "2": "row"})
    task = replace(task, extra_state={"average": AveragedModel(task.model.to(device))})
    with pytest.raises(TaskError, match=r"extra_state\['average'\] .* not partitioned.* submodule of the model"):
        make_strategy(StrategyConfig(parallelism=parallelism), task, CPU)


def test_part_of_partitioned_model_is_refused() -> None:
    norm = nn.BatchNorm1d(8, affine=False)
    task = make_plain_task(model=nn.Sequential(norm, nn.Linear(8, 4)), extra_state={"norm": norm})
    with pytest.raises(TaskError, match=r"extra_state\['norm'\] .* not partitioned"):
        make_strategy(SHARDED, task, CPU)


def test_later_copy_of_partitioned_model_is_refused() -> None:
    holder = nn.Module()
    strategy = make_strategy(SHARDED, make_plain_task(extra_state={"holder": holder}), CPU)
    holder.register_buffer("other_stage", torch.empty(16, 8, device="meta"))
    with pytest.raises(TaskError, match=r"extra_state\['holder'\] .* not partitioned"):
        strategy.extra_state.state_dict()


@pytest.mark.parametrize(("mode", "best"), [("max", 0.7), ("min", 2.0)])
def test_schedule_gets_metric_of_its_direction_once(mode: Any, best: float) -> None:
    task = make_plain_task(schedule=partial(ReduceLROnPlateau, mode=mode), eval_data=[(torch.zeros(8), 0)])
    strategy = make_strategy(StrategyConfig(), task, CPU)
    callbacks = TaskCallbacks(task, strategy, EvaluationConfig(metric="accuracy", mode="max"), 4)
    for _ in range(2):
        callbacks.after_evaluation(4, {"accuracy": 0.7, "evalLoss": 2.0}, is_periodic=True)
    state = strategy.state_dict()["schedule"]
    assert (callbacks.interval, state["best"], state["last_epoch"]) == (4, best, 1)


def test_each_optimizer_gets_its_own_schedule() -> None:
    """This schedule also changes the momentum, which Muon and AdamW name differently."""
    task = make_plain_task(optimizer=make_muon_and_adamw, schedule=partial(OneCycleLR, max_lr=1.0, total_steps=12))
    muon, adamw = make_strategy(StrategyConfig(), task, CPU).optimizer.param_groups
    assert (muon["momentum"], adamw["betas"][0], muon["lr"], adamw["lr"]) == pytest.approx((0.95, 0.95, 0.04, 0.04))


def test_changed_extra_state_is_refused() -> None:
    old, new = (
        make_strategy(StrategyConfig(), make_plain_task(extra_state={"a": nn.Linear(n, 1)}), CPU) for n in (1, 2)
    )
    with pytest.raises(TaskError, match=r"extra_state\['a'\] does not fit the saved state"):
        new.load_state_dict(old.state_dict(), {})


def test_unfreezing_in_callback_is_refused() -> None:
    task = make_plain_task(on_step=lambda _: bias.requires_grad_(True))
    bias = list(task.model.parameters())[-1].requires_grad_(False)
    callbacks = TaskCallbacks(task, make_strategy(StrategyConfig(), task, CPU), EvaluationConfig(), 4)
    with pytest.raises(TaskError, match="changed requires_grad after step 1"):
        callbacks.after_update(1)
