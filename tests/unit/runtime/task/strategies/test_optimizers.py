"""Validation of a task's optimizer and schedule, and their adjustment to new arguments after a restore."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.optim import SGD, lr_scheduler

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies import make_strategy
from support.scenarios.unusual_models import build_unused_layer_task

pytestmark = pytest.mark.torch


def build_strategy(**task_fields: Any) -> Any:
    return make_strategy(StrategyConfig(), replace(build_unused_layer_task(), **task_fields), torch.device("cpu"))


def advance(strategy: Any, steps: int) -> Any:
    for _ in range(steps):
        strategy.state.optimizer.step()
        strategy.state.schedule.step()
    return strategy


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"optimizer": torch.optim.LBFGS}, "LBFGS.step requires 'closure'"),
        ({"optimizer": lambda p: [SGD(p), SGD(p)]}, "SGD and SGD share a parameter.*--resume-loops"),
        ({"optimizer": lambda p: {"first": SGD(p)}}, "must return an optimizer or a list of optimizers"),
        ({"optimizer": lambda p: SGD([*p, nn.Parameter(torch.zeros(1))], lr=0.1)}, "1 parameter that it was not given"),
        ({"schedule": partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=2)}, "ends after 2 steps, and training"),
    ],
)
def test_unsupported_optimizer_or_schedule_is_rejected(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        build_strategy(**fields)


def test_parameters_outside_optimizer_are_frozen() -> None:
    """Their gradients would accumulate forever, and dominate the norm for clipping."""
    strategy = build_strategy(optimizer=lambda parameters: SGD(list(parameters)[-1:], lr=0.1))
    assert [p.requires_grad for p in strategy.model.parameters()][-2:] == [False, True]


@pytest.mark.parametrize("steps", [8, 4])
def test_restored_cosine_follows_current_length(steps: int) -> None:
    """The checkpoint's schedule ends after 4 steps, and its learning rate would then rise again."""

    def cosine(length: int) -> Any:
        return build_strategy(schedule=partial(lr_scheduler.CosineAnnealingLR, T_max=length))

    restored, expected = cosine(steps), advance(cosine(steps), 4)
    restored.load_state_dict(advance(cosine(4), 4).state_dict(), {})
    restored.reapply_hyperparameters(4, cosine(4).state.hyperparameters)
    assert restored.learning_rate == expected.learning_rate
    assert advance(restored, 2).learning_rate == advance(expected, 2).learning_rate


def test_restored_cycle_follows_current_bounds() -> None:
    def cycle(max_lr: float) -> Any:
        return build_strategy(schedule=partial(lr_scheduler.OneCycleLR, max_lr=max_lr, total_steps=20))

    restored = cycle(0.01)
    restored.load_state_dict(advance(cycle(0.1), 4).state_dict(), {})
    restored.reapply_hyperparameters(4, cycle(0.1).state.hyperparameters)
    assert advance(restored, 2).learning_rate == pytest.approx(advance(cycle(0.01), 6).learning_rate)


@pytest.mark.parametrize("has_record", [True, False])
def test_restored_optimizer_follows_current_settings(has_record: bool) -> None:
    old = build_strategy(optimizer=partial(SGD, lr=0.1))
    restored = build_strategy(optimizer=partial(SGD, lr=0.01, weight_decay=0.5))
    restored.load_state_dict(old.state_dict(), {})
    assert restored.reapply_hyperparameters(4, old.state.hyperparameters if has_record else {})
    assert (restored.learning_rate, restored.optimizer.param_groups[0]["weight_decay"]) == (0.01, 0.5)


@pytest.mark.parametrize("schedule", [None, lr_scheduler.ReduceLROnPlateau])
@pytest.mark.parametrize("rate", [0.1, 0.4])
def test_rate_that_training_has_lowered_keeps_its_factor(schedule: Any, rate: float) -> None:
    old, restored = (build_strategy(optimizer=partial(SGD, lr=lr), schedule=schedule) for lr in (0.1, rate))
    old.optimizer.param_groups[0]["lr"] /= 10
    restored.load_state_dict(old.state_dict(), {})
    assert restored.reapply_hyperparameters(4, old.state.hyperparameters) == (rate != 0.1)
    assert restored.learning_rate == pytest.approx(rate / 10)


def test_unchanged_sequential_schedule_is_not_replayed() -> None:
    """The second schedule is idle in the first steps, which must not look like a changed argument.

    Replaying 10^9 steps would take an hour.
    """

    def schedule(optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        warm_up = lr_scheduler.LinearLR(optimizer, total_iters=2)
        decay = lr_scheduler.CosineAnnealingLR(optimizer, T_max=100)
        return lr_scheduler.SequentialLR(optimizer, [warm_up, decay], milestones=[2])

    strategy = advance(build_strategy(schedule=schedule), 5)
    strategy.reapply_hyperparameters(10**9, strategy.state.hyperparameters)
    assert strategy.state.schedule.last_epoch == 5
