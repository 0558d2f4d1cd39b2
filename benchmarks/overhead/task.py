"""Trains the paced model as a `Task`, whose result is its final checkpoint."""

from __future__ import annotations

import os

from benchmarks.goodput.workload import build_optimizer
from benchmarks.overhead.model import BATCH, STEPS, PacedModel, build_data, log_step
from disttrain_runtime import Task


def build() -> Task:
    """Build the task."""
    model = PacedModel()
    return Task(
        model=model, train_data=build_data(), optimizer=build_optimizer, steps=STEPS,
        batch_size=BATCH * int(os.environ["WORLD_SIZE"]), on_step=lambda event: log_step(event.step, model),
    )  # fmt: skip
