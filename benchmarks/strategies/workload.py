"""The tasks for measuring traffic and memory. Their large matrices make framing overhead negligible."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset
from typing_extensions import override

from benchmarks.strategies.formulas import Sizes
from benchmarks.strategies.rows import MATRICES, NARROW, SEQUENCE_LENGTH, SEQUENCES, WIDTH, Row
from disttrain_runtime.task import Task

CLASSES = 10
BATCH = 192
BATCHES = 10
"""Batches per epoch."""


def build_mlp_task(steps: int, width: int = WIDTH) -> Task:
    """Build an MLP with 1.1 million parameters (4.3 MB in fp32) that trains on random data with AdamW."""
    generator = torch.Generator().manual_seed(0)
    return Task(
        model=nn.Sequential(
            nn.Linear(NARROW, width), nn.ReLU(),
            nn.Linear(width, NARROW), nn.ReLU(),
            nn.Linear(NARROW, width), nn.ReLU(),
            nn.Linear(width, NARROW), nn.ReLU(),
            nn.Linear(NARROW, CLASSES),
        ),
        train_data=TensorDataset(
            torch.randn(BATCHES * BATCH, NARROW, generator=generator),
            torch.randint(CLASSES, (BATCHES * BATCH,), generator=generator),
        ),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.AdamW, lr=1e-4),
        batch_size=BATCH,
        steps=steps,
    )  # fmt: skip


class Block(nn.Module):
    """The feed-forward half of a transformer block."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(NARROW)
        self.up = nn.Linear(NARROW, width)
        self.down = nn.Linear(width, NARROW)

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + self.down(nn.functional.gelu(self.up(self.norm(inputs))))


class Mean(nn.Module):
    """Averages over the sequence dimension."""

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.mean(1)


def build_sequence_task(steps: int, width: int = WIDTH) -> Task:
    """Build a task that applies matrices of the same size to every position of a sequence, in residual blocks."""
    generator = torch.Generator().manual_seed(0)
    samples = BATCHES * BATCH // SEQUENCE_LENGTH
    return Task(
        model=nn.Sequential(Block(width), Block(width), Mean(), nn.Linear(NARROW, CLASSES)),
        train_data=TensorDataset(
            torch.randn(samples, SEQUENCE_LENGTH, NARROW, generator=generator),
            torch.randint(CLASSES, (samples,), generator=generator),
        ),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.AdamW, lr=1e-4),
        batch_size=BATCH // SEQUENCE_LENGTH,
        steps=steps,
        tensor_plan={"[01].up": "column", "[01].down": "row"},
    )  # fmt: skip


MODELS: Mapping[str, Callable[..., Task]] = {MATRICES: build_mlp_task, SEQUENCES: build_sequence_task}


def sizes(row: Row) -> Sizes:
    """Return the sizes that a row's formula needs."""
    task = MODELS[row.model](1, row.width)
    return Sizes(tuple(tuple(p.shape) for p in task.model.parameters()), row.ranks, task.batch_size)
