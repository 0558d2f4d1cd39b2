"""Tasks on the images of examples/digits, for measuring accuracy after a fixed number of steps."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from typing_extensions import override

from benchmarks.strategies.rows import EXAMPLE, MATRICES, NARROW, SEQUENCES
from benchmarks.strategies.workload import Block, Mean
from disttrain_runtime.task import Task

EXAMPLES = Path(__file__).parents[2] / "examples"
HIDDEN = 1024
"""Gives 1,126,410 parameters (4.5 MB), mostly in one matrix. A rank's 24 images take milliseconds."""
LEARNING_RATE = 1e-3
"""AdamW's default. The example's learning rate is tuned for a smaller network."""


def build(steps: int) -> Task:
    """Build the example's task with a learning rate that decays to zero over `steps`."""
    sys.path.insert(0, str(EXAMPLES))
    from digits import task as digits  # type: ignore[import-not-found, unused-ignore]

    task: Task = digits.build()
    return replace(task, schedule=_schedule(steps), steps=steps, epochs=None)


def build_mlp_task(steps: int) -> Task:
    """Build an MLP task on the images without augmentation. It learns them in about 30 steps.

    The dataset is truncated to full batches. Plain DDP weights all ranks equally, so it matches disttrain only when
    their batches have the same size.
    """
    task = build(steps)
    count = len(task.train_data) // task.batch_size * task.batch_size
    images = type(task.train_data)(task.train_data.images[:count], task.train_data.labels[:count], shift=False)
    return replace(
        task,
        train_data=images,
        model=nn.Sequential(
            nn.Flatten(),
            nn.Linear(64, HIDDEN), nn.ReLU(),
            nn.Linear(HIDDEN, HIDDEN), nn.ReLU(),
            nn.Linear(HIDDEN, 10),
        ),
        optimizer=partial(torch.optim.AdamW, lr=LEARNING_RATE),
        tensor_plan={"1": "column", "3": "row"},
    )  # fmt: skip


class RowEmbedding(nn.Module):
    """Embeds each image row as one sequence position: (batch, 1, 8, 8) to (batch, 8, NARROW)."""

    def __init__(self) -> None:
        super().__init__()
        self.projection = nn.Linear(8, NARROW)
        self.position = nn.Parameter(torch.randn(8, NARROW))

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        projected: Tensor = self.projection(inputs.squeeze(1))
        return projected + self.position


def build_sequence_task(steps: int) -> Task:
    """Build a task that treats the images as sequences, with the blocks of `workload.build_sequence_task`."""
    return replace(
        build(steps),
        model=nn.Sequential(RowEmbedding(), Block(HIDDEN), Block(HIDDEN), Mean(), nn.Linear(NARROW, 10)),
        optimizer=partial(torch.optim.AdamW, lr=LEARNING_RATE),
        tensor_plan={"[12].up": "column", "[12].down": "row"},
    )


ACCURACY_TASKS: Mapping[str, Callable[[int], Task]] = {
    EXAMPLE: build,
    MATRICES: build_mlp_task,
    SEQUENCES: build_sequence_task,
}


def _schedule(steps: int) -> partial[torch.optim.lr_scheduler.CosineAnnealingLR]:
    return partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps)
