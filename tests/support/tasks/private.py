"""Tasks for tests of differential privacy."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_runtime.task import Task
from support.tasks import basic

NUM_SAMPLES = 200


def make_random_labels() -> tuple[Tensor, Tensor]:
    """Return points with random binary labels."""
    generator = torch.Generator().manual_seed(1)
    return torch.randn(NUM_SAMPLES, 30, generator=generator), torch.randint(0, 2, (NUM_SAMPLES,), generator=generator)


def build_model() -> nn.Module:
    """Return a model that is large enough to memorize the training set."""
    return nn.Sequential(nn.Linear(30, 128), nn.ReLU(), nn.Linear(128, 2))


def build(steps: int = 150) -> Task:
    """Return a task whose labels can be memorized but not learned."""
    return Task(
        model=build_model(),
        train_data=TensorDataset(*make_random_labels()),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.Adam, lr=0.01),
        batch_size=40,
        steps=steps,
    )


class Jitter:
    """Collates samples, and adds noise from a generator that a recovery does not restore."""

    def __init__(self) -> None:
        self.generator = torch.Generator()

    def __call__(self, samples: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
        points, labels = map(torch.stack, zip(*samples, strict=True))
        return points + torch.randn(points.shape, generator=self.generator), labels


class LastInput(nn.Module):
    """Keeps a sample in an attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.sample = torch.zeros(30)

    def forward(self, points: Tensor) -> Tensor:
        self.sample = points[0].clone()
        return points


class SavedLastInput(LastInput):
    """Also has that sample in its state dict."""

    def get_extra_state(self) -> Tensor:
        return self.sample

    def set_extra_state(self, state: Tensor) -> None:
        self.sample = state.clone()


def build_with_own_state(kind: str, gate_dir: Path, trigger_steps: list[int], rank: int) -> Task:
    """Return a task of 12 steps with a "generator", or with a sample in an "attribute" or in "extra_state"."""
    task = build(12)
    task = replace(task, loss=basic.StepHook(task.loss, rank, trigger_steps, partial(basic.wait_at_gate, gate_dir)))
    if kind == "generator":
        return replace(task, collate=Jitter())
    return replace(task, model=nn.Sequential(LastInput() if kind == "attribute" else SavedLastInput(), task.model))
