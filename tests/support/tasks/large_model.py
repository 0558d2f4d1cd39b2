"""A task whose memory is almost all weights. It needs only torch, so it can be the source of a job on the cluster."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_runtime.task import Task


def read_bytes(field: str) -> int:
    """Return a memory figure of this process, such as VmRSS."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(field))


def build(layers: int = 16, width: int = 2048, meta: bool = True, adam: bool = False, steps: int = 2) -> Task:
    """Build a chain of square layers. In each pass, a rank prints the memory that it has gained, in model sizes."""
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    start, model_bytes = read_bytes("VmRSS"), 4 * layers * width**2
    with torch.device("meta" if meta else "cpu"):
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        resident, peak = ((read_bytes(field) - start) / model_bytes for field in ("VmRSS", "VmHWM"))
        print(f"rank {os.environ.get('RANK')}: resident {resident:.3f}, peak {peak:.3f}", flush=True)
        return nn.functional.mse_loss(outputs, targets)

    data = TensorDataset(torch.randn(4, width), torch.randn(4, width))
    optimizer = partial(torch.optim.AdamW, lr=1e-4) if adam else partial(torch.optim.SGD, lr=0.1)
    return Task(model=model, train_data=data, eval_data=data, loss=loss, optimizer=optimizer, batch_size=4, steps=steps)
