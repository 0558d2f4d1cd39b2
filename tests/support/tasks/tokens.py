"""A task with padded sequences of unequal length, some of which are empty."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.task import Task
from disttrain_runtime.task.loop.evaluate import evaluate
from support.full_state import gather_full_state
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.basic import StepHook, wait_at_gate

PADDING = -100
MAX_LENGTH = 8
LENGTHS = (8, 7, 1, 2, 0, 0, 5, 0)
STEPS = 14


class Sentences(Dataset[tuple[Tensor, Tensor]]):
    """Sequences of points with one of three labels each, followed by padding."""

    def __init__(self, count: int, longest: int = MAX_LENGTH) -> None:
        generator = torch.Generator().manual_seed(5)
        self.points = torch.randn(count, MAX_LENGTH, 4, generator=generator)
        self.labels = self.points[..., :3].argmax(-1)
        for index, labels in enumerate(self.labels):
            labels[min(longest, LENGTHS[index % len(LENGTHS)]) :] = PADDING

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.points[index], self.labels[index]


def is_token(targets: Tensor) -> Tensor:
    """Return a mask of the tokens that are not padding."""
    return targets != PADDING


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean loss over the tokens. Without tokens, it and its gradients are NaN."""
    losses = nn.functional.cross_entropy(
        outputs.flatten(0, 1), targets.flatten(), ignore_index=PADDING, reduction="none"
    )
    return losses.sum() / is_token(targets).sum()


def build(
    steps: int = STEPS,
    samples: int = 32,
    longest: int = MAX_LENGTH,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build the task. A batch of 7 splits into 3, 2 and 2 on three ranks, and the last one of an epoch has 4.

    The gates are in the `weight` function, which a rank calls before its step.
    """
    torch.manual_seed(3)
    weight = StepHook(
        lambda _, targets: is_token(targets), rank, trigger_steps, partial(wait_at_gate, gate_dir or Path())
    )
    return Task(
        model=nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3)),
        train_data=Sentences(samples, longest),
        eval_data=Sentences(21, longest),
        loss=loss,
        weight=lambda targets: weight(None, targets),
        metrics={"accuracy": lambda outputs, targets: (outputs.argmax(-1) == targets)[is_token(targets)]},
        optimizer=partial(torch.optim.SGD, lr=0.3),
        batch_size=7,
        steps=steps,
    )


def train_and_evaluate(
    join_group: JoinGroup, config: StrategyConfig, arguments: dict[str, Any]
) -> tuple[list[float], dict[str, float]]:
    """Return the flattened weights (on rank 0 only) and the evaluation metrics."""
    task = build(**arguments)
    run = RankTrainer(join_group, config, task).train(range(task.total_steps))
    model = gather_full_state(run.strategy).get("model", {})
    metrics = evaluate(task, run.strategy.evaluation_model(), run.group, run.strategy.dp_info, lambda phase: None)
    run.done()
    weights = [value for tensor in model.values() for value in tensor.flatten().tolist()]
    return weights if run.group.is_rank_zero else [], metrics
