"""One rank of `shard_memory`: the same model with disttrain or with hand-written FSDP2. It prints its peak memory."""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

if TYPE_CHECKING:
    from disttrain_runtime.task import Task

WIDTH = 2048
STEPS = 4
SAMPLE_SECONDS = 0.02
make_optimizer = partial(torch.optim.AdamW, lr=1e-4)


def build_model(blocks: int) -> nn.Sequential:
    """Build a model on the meta device, with 33.6 MB in each block."""
    with torch.device("meta"):
        return nn.Sequential(
            *(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH)) for _ in range(blocks))
        )


def build(blocks: int) -> Task:
    """Build the task, with one sample per rank."""
    from disttrain_runtime.task import Task  # The baseline must not pay for this import.

    samples = int(os.environ["WORLD_SIZE"])
    data = TensorDataset(torch.randn(samples, WIDTH), torch.randn(samples, WIDTH))
    loss = nn.functional.mse_loss
    return Task(
        model=build_model(blocks), train_data=data, loss=loss, optimizer=make_optimizer, batch_size=samples, steps=STEPS
    )


def train_baseline(blocks: int) -> int:
    """Train as the FSDP2 tutorial does: shard on the meta device, allocate the shards and initialize them."""
    dist.init_process_group("gloo")
    model = build_model(blocks)
    for module in (*model, model):
        fully_shard(module)
    model.to_empty(device="cpu")
    for layer in model.modules():
        if isinstance(layer, nn.Linear):
            layer.reset_parameters()
    optimizer = make_optimizer(model.parameters())
    for _ in range(STEPS):
        torch.autograd.backward(nn.functional.mse_loss(model(torch.randn(1, WIDTH)), torch.randn(1, WIDTH)))
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    return 0


def train_task() -> int:
    """Train with the worker, which takes its settings from the environment."""
    from benchmarks.strategies.stand_in import stand_in_for_agent
    from disttrain_contract.env import REPORT_FD
    from disttrain_runtime.worker import main

    os.environ[REPORT_FD] = str(stand_in_for_agent(print))  # The messages say whether snapshots are given up.
    return main([], os.environ)


def read_peak_bytes() -> int:
    """Return the peak resident size, or the present one with all pages of the in-memory files if that is larger."""
    files = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(link.readlink()).startswith("/memfd:"):
                status = link.stat()
                files[status.st_ino] = status.st_blocks * 512
    fields = Path("/proc/self/status").read_text().split()
    peak, resident, shared = (int(fields[fields.index(name) + 1]) * 1024 for name in ("VmHWM:", "VmRSS:", "RssShmem:"))
    return max(peak, resident - shared + sum(files.values()))


def sample_memory(peaks: list[int]) -> None:
    """Append measurements until the process exits."""
    while True:
        peaks.append(read_peak_bytes())
        time.sleep(SAMPLE_SECONDS)


if __name__ == "__main__":
    measurements: list[int] = []
    Thread(target=sample_memory, args=(measurements,), daemon=True).start()
    exit_code = train_baseline(int(sys.argv[1])) if sys.argv[1:] else train_task()
    print(f"peak bytes: {max([*measurements, read_peak_bytes()])}", flush=True)
    os._exit(exit_code)
