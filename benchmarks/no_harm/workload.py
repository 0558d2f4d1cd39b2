"""The model, the data and the sequence of calls that the three scripts share. Imports nothing of disttrain."""

from __future__ import annotations

import gc
import hashlib
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from benchmarks.no_harm import probe
from benchmarks.no_harm.shapes import FURTHER_CALL, FURTHER_CALLS, Shape

BATCH = 4
WIDTH = 64


class Rows(Dataset[dict[str, Tensor]]):
    """Samples with a random augmentation, which depends on the seed of the loader's worker."""

    def __init__(self, steps: int, batch_seconds: float = 0) -> None:
        self.rows = torch.randn(steps * BATCH * int(os.environ["WORLD_SIZE"]), WIDTH)
        self.seconds = batch_seconds / BATCH

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        time.sleep(self.seconds)
        return {"labels": self.rows[index] + 0.1 * torch.randn(WIDTH)}


class Model(nn.Module):
    """An autoencoder with dropout and buffers, whose forward pass holds an activation of 4 MiB."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.shape = shape
        self.layers = nn.Sequential(nn.Linear(WIDTH, 32), nn.BatchNorm1d(32), nn.Dropout(), nn.Linear(32, WIDTH))

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        if self.training and self.shape is not FURTHER_CALL:
            probe.count_step(self.shape.epoch_steps)
        activation = torch.ones(1 << 20)
        probe.watch(activation)
        time.sleep(self.shape.step_seconds)
        return {"loss": nn.functional.mse_loss(self.layers(labels), labels)}


def run(train: Callable[[Model, Shape, Path], None]) -> None:
    """Train a model in the shape that the benchmark has chosen, and then some others briefly."""
    first = Shape(**json.loads(os.environ["BENCH_SHAPE"]))
    if not first.has_collector:
        gc.disable()
    for index, shape in enumerate([first] + [FURTHER_CALL] * FURTHER_CALLS):
        _run_call(train, shape, index)
        if not first.has_collector:  # Otherwise it is chance whether a cycle has been collected yet.
            probe.record("returns", probe.measure())
        gc.collect()
        probe.record("calls", probe.measure())
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


def _run_call(train: Callable[[Model, Shape, Path], None], shape: Shape, index: int) -> None:
    save = torch.save

    def save_slowly(*args: Any, **kwargs: Any) -> None:
        time.sleep(shape.save_seconds)
        save(*args, **kwargs)

    torch.manual_seed(index)
    model = Model(shape)
    with patch.object(torch, "save", save_slowly):
        train(model, shape, Path(os.environ["BENCH_FOLDER"], f"job/out/model-{index}"))
    tensors = [*model.state_dict().values(), torch.get_rng_state()]
    probe.record("weights", hashlib.sha256(b"".join(each.numpy().tobytes() for each in tensors)).hexdigest())
