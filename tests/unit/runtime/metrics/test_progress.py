"""What is told of loss and speed between two reports."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import torch

from disttrain_runtime.metrics.progress import Meter
from disttrain_runtime.trainer.data import Batch


def test_an_evaluation_does_not_make_training_look_slow() -> None:
    now = 0.0
    meter = Meter(torch.device("cpu"), lambda: now)
    batch = cast(Batch, SimpleNamespace(loss_weight=32.0, share=SimpleNamespace(global_batch_size=64)))
    meter.add(torch.tensor(1.0), batch)
    now = 1.0
    with meter.paused():
        now = 61.0
    assert meter.read(32.0, 32.0) == (1.0, 64.0)
    meter.add(torch.tensor(1.0), batch)
    now = 62.0
    assert meter.read(32.0, 32.0) == (1.0, 64.0)
