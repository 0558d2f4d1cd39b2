"""A loop whose two loader workers take 100 ms for a batch. Imports nothing of disttrain.

The arguments are a log file, the number of steps, and the step at whose start rank 1 is killed once.
"""

from __future__ import annotations

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler


class Images(Dataset):
    """Random features with the labels of an index."""

    def __init__(self) -> None:
        self.samples = [(f"{index}.jpg", index % 4) for index in range(1_280_000)]

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        time.sleep(0.05)
        return torch.randn(500) + index % 7, self.samples[index][1]


def log(name: object, value: object) -> None:
    """Append a line to the log."""
    with Path(sys.argv[1]).open("a") as file:
        print(name, value, file=file)


def train(steps: int, kill: int) -> None:
    """Log the time of the kill and of the end of each step, and then a digest of the result."""
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model = nn.parallel.DistributedDataParallel(
        nn.Sequential(*(nn.BatchNorm1d(500) for _ in range(53)), nn.Linear(500, 2000), nn.Linear(2000, 4))
    )
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
    data = Images()
    sampler: DistributedSampler = DistributedSampler(data)
    loader = DataLoader(data, 2, sampler=sampler, num_workers=2)
    losses: list[float] = []
    for epoch in range(1):
        sampler.set_epoch(epoch)
        for inputs, labels in loader:
            if (dist.get_rank(), len(losses) + 1) == (1, kill) and "kill" not in Path(sys.argv[1]).read_text():
                log("kill", time.monotonic())
                os.kill(os.getpid(), signal.SIGKILL)
            loss = nn.functional.cross_entropy(model(inputs), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
            if dist.get_rank() == 0:
                log(len(losses), time.monotonic())
            if len(losses) == steps:
                break
    weights = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    if dist.get_rank() == 0:
        log("digest", hashlib.sha256(weights + repr(losses).encode()).hexdigest())
    dist.destroy_process_group()


if __name__ == "__main__":
    train(int(sys.argv[2]), int(sys.argv[3]))
