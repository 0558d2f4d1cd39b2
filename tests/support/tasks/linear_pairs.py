"""Tasks with one pair of linear layers, for checking what tensor parallelism does with the code between them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_runtime.task import Task


class Pair(nn.Module):
    """Two linear layers around a function. The classifier starts at zero, which hides all other gradients."""

    def __init__(self, between: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.fc1, self.between, self.fc2, self.classifier = nn.Linear(6, 8), between, nn.Linear(8, 6), nn.Linear(6, 3)
        nn.init.zeros_(self.classifier.weight)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.fc2(self.between(self.fc1(x)))
        hidden += x
        return self.classifier(hidden)


class WeightReader(Pair):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x @ self.fc2.weight @ self.fc1.weight)


def make_pair_task(make_function: Callable[[], Any], model_class: type[Pair] = Pair, **plan: str) -> Task:
    torch.manual_seed(3)
    data = TensorDataset(torch.randn(16, 6), torch.randint(3, (16,)))
    settings = {"optimizer": partial(torch.optim.SGD, lr=0.5), "batch_size": 8, "steps": 4, "tensor_plan": plan}
    return Task(model=model_class(make_function()), train_data=data, loss=nn.functional.cross_entropy, **settings)


def build_wrong_plan() -> Task:
    """Build a task whose plan would normalize over half of the features."""
    return make_pair_task(partial(nn.Softmax, -1), fc1="colwise", fc2="rowwise")
