"""A metric that is no mean over samples, and what ranks make of it; see gloo_group.together."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_runtime.strategies.strategy import DataParallelInfo
from disttrain_runtime.task import Counted, Task
from disttrain_runtime.trainer.evaluate import evaluate
from support.scenarios.strategies import JoinGroup

SCORES = (0.9, 0.8, 0.1, 0.7, 0.2, 0.6, 0.3)
LABELS = (1, 0, 0, 0, 0, 1, 1)


def hits(outputs: Tensor, targets: Tensor) -> Tensor:
    """True positives, false positives, false negatives."""
    said, true = outputs[:, 0] > 0.5, targets > 0.5
    return torch.stack([(said & true).sum(), (said & ~true).sum(), (~said & true).sum()])


def f1(counts: Tensor) -> Tensor:
    return 2 * counts[0] / (2 * counts[0] + counts[1] + counts[2])


def measured(join_group: JoinGroup, samples: int) -> dict[str, float]:
    """What an evaluation on the first samples says on this rank."""
    return _evaluate(
        join_group,
        samples,
        {"accuracy": lambda o, t: (o[:, 0] > 0.5) == (t > 0.5), "f1": Counted(counts=hits, value=f1)},
    )


def classes(join_group: JoinGroup, padded: bool) -> dict[str, float]:
    """Samples by label, one by one; and a division by nothing."""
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
