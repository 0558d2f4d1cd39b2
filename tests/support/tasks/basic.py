"""Small tasks for tests with real process groups."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import Dataset

from disttrain_contract.env import JOB_DIR
from disttrain_runtime import ignore_state
from disttrain_runtime.task import Loss, Task, TaskEvent


class Points(Dataset[tuple[Tensor, Tensor]]):
    """Fixed points, with noise that is drawn on every access."""

    def __init__(self, count: int, noise: float) -> None:
        generator = torch.Generator().manual_seed(7)
        self.points = torch.randn(count, 12, generator=generator)
        self.labels = (self.points.sum(dim=1) > 0).long()
        self.noise = noise

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.points[index] + self.noise * torch.randn(12), self.labels[index]


class BlockingPoints(Points):
    """Evaluation data that blocks until `file` exists, and creates FILE.awaited while it waits."""

    def __init__(self, file: Path) -> None:
        super().__init__(41, 0.0)
        self.file = file

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        deadline = time.monotonic() + 60
        while index > 1 and not self.file.exists():  # The dry run at startup loads the first two samples.
            assert time.monotonic() < deadline, f"{self.file} was not created"
            self.file.with_suffix(".awaited").touch()
            time.sleep(0.01)
        return super().__getitem__(index)


class RunningMean(nn.Module):
    """Subtracts a running mean that is kept in a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(12))

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.mean.lerp_(inputs.mean(0), 0.1)
        return inputs - self.mean


class UnusedLayers(nn.Module):
    """Has two layers that get no gradient: one is never called, and the output of the other is unused."""

    def __init__(self) -> None:
        super().__init__()
        self.uncalled, self.discarded = nn.Linear(12, 12), nn.Linear(12, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        self.discarded(inputs)
        return inputs


class CachedMask(nn.Module):
    """Caches a mask in a non-persistent buffer until the batch size changes, as attention layers do."""

    mask: Tensor | None

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mask", None, persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.mask is None or len(self.mask) != len(inputs):
            self.mask = torch.ones(len(inputs), 1)
        return inputs * self.mask


class StepHook:
    """Wraps a loss to run an action on one rank in the given steps, as this process counts them after its warm-up.

    The rank that a process has in its first step counts. If ranks are renumbered, a second process would otherwise run
    the action of a step that it had not reached before the failure.
    """

    def __init__(self, loss: Loss, rank: int, steps: list[int], action: Callable[[int], None]) -> None:
        self.loss, self.action, self.next = loss, action, -1
        self.steps, self.is_selected = steps, os.environ.get("RANK") == str(rank)
        ignore_state(self)

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        is_dry_run = not self.next and not torch.is_grad_enabled()
        if self.next in self.steps and self.is_selected and not is_dry_run:
            self.action(self.next)
        self.next += torch.is_grad_enabled()
        return self.loss(outputs, targets)


def wait_at_gate(gate_dir: Path, step: int) -> None:
    """Block until the test opens the `StepGate` of this step. A relative `gate_dir` starts at the job's folder."""
    with Path(os.environ.get(JOB_DIR, ""), gate_dir, f"gate-{step}").open() as file:
        file.read()


def raise_value_error(step: int) -> None:
    raise ValueError("the loss failed")


def build(
    steps: int = 30,
    batch_size: int = 16,
    samples: int = 60,
    noise: float = 0.1,
    dropout: float = 0.2,
    norm: bool = True,
    running_mean: bool = False,
    unused_layers: bool = False,
    cached: bool = False,
    width: int = 48,
    loaders: int = 0,
    gate_dir: Path | None = None,
    eval_wait_file: Path | None = None,
    raise_error: bool = False,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build a classifier with all that could make recovery inexact: dropout, BatchNorm, momentum, a schedule, noise."""
    layers = [
        *([RunningMean()] if running_mean else []),
        *([UnusedLayers()] if unused_layers else []),
        *([CachedMask()] if cached else []),
        nn.Linear(12, width),
        *([nn.BatchNorm1d(width)] if norm else []),
        nn.ReLU(),
        nn.Dropout(dropout),
        nn.Linear(width, 2),
    ]
    loss: Loss = nn.functional.cross_entropy
    if gate_dir is not None:
        loss = StepHook(loss, rank, trigger_steps, partial(wait_at_gate, gate_dir))
    if raise_error:
        loss = StepHook(loss, rank, trigger_steps, raise_value_error)
    return Task(
        model=nn.Sequential(*layers),
        train_data=Points(samples, noise),
        eval_data=BlockingPoints(eval_wait_file) if eval_wait_file is not None else Points(41, 0.0),
        loss=loss,
        metrics={"accuracy": lambda outputs, targets: outputs.argmax(1) == targets},
        optimizer=partial(torch.optim.AdamW, lr=0.01),
        schedule=partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps),
        batch_size=batch_size,
        steps=steps,
        num_loader_workers=loaders,
    )


class Drift(nn.Module):
    """A model whose only weight, and with it the evaluation loss, grows in every step."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.weight.expand(len(inputs))


def drift_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return -outputs.mean() if torch.is_grad_enabled() else outputs.mean()


def build_worsening(steps: int = 24) -> Task:
    """Build a task in which every evaluation is worse than the one before."""
    return Task(
        model=Drift(),
        train_data=Points(20, 0.0),
        eval_data=Points(11, 0.0),
        loss=drift_loss,
        optimizer=partial(torch.optim.SGD, lr=0.1),
        batch_size=8,
        steps=steps,
    )


def build_with_final_change(ranks: list[int], wait_file: Path | None = None) -> Task:
    """Build a task whose `on_end` doubles the weight on some ranks, as a merge of adapters would change it."""
    task = build_worsening(steps=10)

    def on_end(event: TaskEvent) -> None:
        if dist.get_rank() in ranks:
            task.model.weight.data.mul_(2)
        print(f"final weight {task.model.weight.item():.2f}", flush=True)
        if wait_file is not None:
            BlockingPoints(wait_file)[2]

    return replace(task, on_end=on_end)


class Ledger(nn.Module):
    """A model whose weights count how often each sample was trained on."""

    def __init__(self, samples: int) -> None:
        super().__init__()
        self.seen = nn.Parameter(torch.zeros(samples))

    def forward(self, indices: Tensor) -> Tensor:
        return self.seen[indices]


class Indices(Dataset[tuple[int, int]]):
    """Sample i is the number i."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[int, int]:
        return index, 0


def minus_mean(outputs: Tensor, targets: Tensor) -> Tensor:
    return -outputs.mean()


def build_ledger(
    epochs: int = 3,
    samples: int = 44,
    batch_size: int = 8,
    gate_dir: Path | None = None,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build a task in which each step adds 1 / (global batch size) to the weight of each of its samples."""
    loss: Loss = minus_mean
    if gate_dir is not None:
        loss = StepHook(loss, 1, trigger_steps, partial(wait_at_gate, gate_dir))
    return Task(
        model=Ledger(samples),
        train_data=Indices(samples),
        loss=loss,
        optimizer=partial(torch.optim.SGD, lr=1.0),
        batch_size=batch_size,
        epochs=epochs,
    )


def build_non_task() -> Any:
    """Return something that is not a task."""
    return {"model": None}


def build_without_data() -> Task:
    """Fail as a builder with a missing data file would."""
    raise FileNotFoundError("/data/train.bin is not there")
