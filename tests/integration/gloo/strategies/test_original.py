"""A loss that counts on the task's model would not be heard where a copy of it is trained: that is said."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from tests.integration.gloo.strategies.test_private import PRIVACY, batch_of
from torch import Tensor, nn

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.parallel.stale_model import StaleModelGuard
from disttrain_runtime.task import Loss, Task
from support.harness.gloo_ranks import Ranks
from support.tasks import parallel as split_tasks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

CPU = torch.device("cpu")


def penalised(**arguments: int) -> Task:
    """What somebody may write who knows his model."""
    task = split_tasks.build(**arguments)  # type: ignore[arg-type]

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        penalty = torch.stack([p.square().sum() for p in task.model.parameters()]).sum()
        return nn.functional.cross_entropy(outputs, targets) + 0.1 * penalty

    return replace(task, loss=loss)


def test_only_a_loss_that_uses_the_models_parameters_is_refused() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    trained, inputs, targets = deepcopy(model), torch.randn(3, 4), torch.randint(4, (3,))
    weighted = nn.CrossEntropyLoss(weight=torch.ones(4))
    learnable = nn.Linear(4, 4)

    def scaled(layer: nn.Module) -> Loss:
        return lambda outputs, targets: weighted(layer(outputs), targets)

    losses = (weighted, scaled(learnable), scaled(deepcopy(model[1]).requires_grad_(requires_grad=False)))
    expected = [loss(trained(inputs), targets) for loss in losses]
    guard = StaleModelGuard(model)
    with guard.suspended():
        guard.track(list(trained.modules()))
    for loss, value in zip(losses, expected, strict=True):
        assert torch.equal(loss(trained(inputs), targets), value)
    for outputs in (trained(inputs), trained(inputs).detach().requires_grad_()):
        with pytest.raises(TaskError, match="uses the model's parameter '1.(weight|bias)'"):
            scaled(model[1])(outputs, targets)


@pytest.mark.parametrize("privacy", [None, PRIVACY])
def test_a_penalty_on_the_tasks_model_is_refused_where_a_copy_is_cut(privacy: object) -> None:
    config = StrategyConfig(parallelism=Parallelism(shard="full"), privacy=privacy)  # type: ignore[arg-type]
    task = penalised(samples=60, batch_size=10)
    strategy = make_strategy(config, task, CPU)
    assert isinstance(strategy, ShardedStrategy)
    with single_rank_group():
        strategy.join(Group(0, 1, CPU))
        strategy.broadcast_initial_state()
        way: Callable[..., object] = strategy.step if privacy is None else strategy.hear  # type: ignore[attr-defined]
        with pytest.raises(TaskError, match="uses the model's parameter"):
            way(batch_of(task))


@pytest.mark.more
def test_the_last_stage_of_a_pipeline_ends_the_run(tmp_path: Path) -> None:
    """Whose backward passes are torch's own, and look at the stage's parameters only."""
    plan = Parallelism(stages=2, schedule="zeroBubble", microbatches=2)
    config = RunConfig(entrypoint=f"{__name__}:penalised", strategy=StrategyConfig(parallelism=plan))
    with Ranks(tmp_path / "logs", config, 2) as ranks:
        assert 64 in ranks.ended()
        assert "uses the model's parameter" in ranks.output(0) + ranks.output(1)
