"""Tasks for tests of differential privacy."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_runtime.task import Task

NUM_SAMPLES = 200


def make_random_labels(*, is_member: bool) -> tuple[Tensor, Tensor]:
    """Return points with random binary labels: the training set, or a held-out set of the same size."""
    generator = torch.Generator().manual_seed(1 if is_member else 2)
    return torch.randn(NUM_SAMPLES, 30, generator=generator), torch.randint(0, 2, (NUM_SAMPLES,), generator=generator)


def build_model() -> nn.Module:
    """Return a model that is large enough to memorize the training set."""
    return nn.Sequential(nn.Linear(30, 128), nn.ReLU(), nn.Linear(128, 2))


def build(steps: int = 150) -> Task:
    """Return a task whose labels can be memorized but not learned."""
    return Task(
        model=build_model(),
        train_data=TensorDataset(*make_random_labels(is_member=True)),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.Adam, lr=0.01),
        batch_size=40,
        steps=steps,
    )
