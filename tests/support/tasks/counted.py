"""Scenarios for `run_on_ranks` that evaluate `Counted` metrics, which are not means over samples."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_runtime.task import Counted, Task
from disttrain_runtime.task.loop.evaluate import evaluate
from disttrain_runtime.task.strategies.parallel.plan import DataParallelInfo
from support.scenarios.strategies import JoinGroup

SCORES = (0.9, 0.8, 0.1, 0.7, 0.2, 0.6, 0.3)
LABELS = (1, 0, 0, 0, 0, 1, 1)


def count_outcomes(outputs: Tensor, targets: Tensor) -> Tensor:
    """Count true positives, false positives and false negatives."""
    predicted, true = outputs[:, 0] > 0.5, targets > 0.5
    return torch.stack([(predicted & true).sum(), (predicted & ~true).sum(), (~predicted & true).sum()])


def f1(counts: Tensor) -> Tensor:
    return 2 * counts[0] / (2 * counts[0] + counts[1] + counts[2])


def evaluate_f1(join_group: JoinGroup, samples: int) -> dict[str, float]:
    """Return the accuracy and F1 score of the first `samples` samples."""
    return _evaluate(
        join_group,
        samples,
        {"accuracy": lambda o, t: (o[:, 0] > 0.5) == (t > 0.5), "f1": Counted(counts=count_outcomes, value=f1)},
    )


def evaluate_class_counts(join_group: JoinGroup, padded: bool) -> dict[str, float]:
    """Evaluate a per-class count in batches of one, with a value function that divides by zero."""
    counted = Counted(
        counts=lambda o, t: torch.bincount(t.long(), minlength=2 if padded else 0),
        value=lambda total: total[0].item() / 0,
    )
    return _evaluate(join_group, 3, {"classes": counted}, 1)


def _evaluate(join_group: JoinGroup, samples: int, metrics: dict[str, Any], batch: int = 4) -> dict[str, float]:
    model = nn.Linear(1, 1)
    nn.init.ones_(model.weight)
    nn.init.zeros_(model.bias)
    data = TensorDataset(torch.tensor(SCORES)[:samples, None], torch.tensor(LABELS)[:samples].float())
    task = Task(
        model=model,
        train_data=data,
        eval_data=data,
        loss=lambda outputs, targets: nn.functional.mse_loss(outputs[:, 0], targets),
        metrics=metrics,
        optimizer=partial(torch.optim.SGD, lr=0.1),
        batch_size=batch,
        steps=1,
    )
    group, _ = join_group()
    return evaluate(task, model, group, DataParallelInfo(group.rank, group.world_size, group.rank), lambda phase: None)
