"""Sequences of unequal length, some of them with nothing in them, and what ranks make of them; see gloo_group.together."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.evaluate import evaluate
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.basic import At, wait_at

PADDING = -100
PLACES = 8
LENGTHS = (8, 7, 1, 2, 0, 0, 5, 0)
STEPS = 14


class Sentences(Dataset[tuple[Tensor, Tensor]]):
    """Points in a row, each with one of three labels; behind the end of a sentence there is padding."""

    def __init__(self, count: int, longest: int = PLACES) -> None:
        generator = torch.Generator().manual_seed(5)
        self.points = torch.randn(count, PLACES, 4, generator=generator)
        self.labels = self.points[..., :3].argmax(-1)
        for number, labels in enumerate(self.labels):
            labels[min(longest, LENGTHS[number % len(LENGTHS)]) :] = PADDING

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.points[index], self.labels[index]


def counts(targets: Tensor) -> Tensor:
    """Whether a place is no padding."""
    return targets != PADDING


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """The mean over the tokens. Where there are none it is no number, and neither are its gradients."""
    each = nn.functional.cross_entropy(outputs.flatten(0, 1), targets.flatten(), ignore_index=PADDING, reduction="none")
    return each.sum() / counts(targets).sum()


def build(
    steps: int = STEPS,
    samples: int = 32,
    longest: int = PLACES,
    doors: Path | None = None,
    rank: int = 1,
    at: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Batches of 7: on three ranks 3, 2 and 2 sentences; the last one of an epoch has 4. A door is where a rank counts, before its step."""
    torch.manual_seed(3)
    weight = At(lambda _, targets: counts(targets), rank, at, partial(wait_at, doors or Path()))
    return Task(
        model=nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3)),
        train_data=Sentences(samples, longest),
        eval_data=Sentences(21, longest),
        loss=loss,
        weight=lambda targets: weight(None, targets),
        metrics={"accuracy": lambda outputs, targets: (outputs.argmax(-1) == targets)[counts(targets)]},
        optimizer=partial(torch.optim.SGD, lr=0.3),
        batch_size=7,
        steps=steps,
    )


def trained(
    join_group: JoinGroup, config: StrategyConfig, arguments: dict[str, Any]
) -> tuple[list[float], dict[str, float]]:
    """All weights in one row, on rank 0, and what an evaluation says on each."""
    task = build(**arguments)
    run = RankTrainer(join_group, config, task).train(range(task.total_steps))
    model = run.strategy.full_state_dict().get("model", {})
    told = evaluate(task, run.strategy.evaluation_model(), run.group, run.strategy.dp_info, lambda phase: None)
    run.done()
    return [
        value for tensor in model.values() for value in tensor.flatten().tolist()
    ] if run.group.is_rank_zero else [], told
