"""A loop with the objects of a real job, but with little arithmetic.

It has an index of 1.3 million samples, two loader workers that augment, the 53 normalization layers of a ResNet-50, an
average of the weights and a growing list of losses. It imports nothing of disttrain.
"""

from __future__ import annotations

import hashlib
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, Dataset, DistributedSampler


class Images(Dataset):
    """Random features with the labels of an index."""

    def __init__(self) -> None:
        self.samples = [(f"{index}.jpg", index % 4) for index in range(1_280_000)]

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.randn(500) + index % 7, self.samples[index][1]


def log(value: object) -> None:
    """Append a line to the file that the second argument names, on rank zero."""
    if dist.get_rank() == 0:
        with Path(sys.argv[2]).open("a") as file:
            print(value, file=file)


def train(steps: int) -> None:
    """Log the time at the end of each step, and then a digest of the result."""
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model = nn.parallel.DistributedDataParallel(
        nn.Sequential(*(nn.BatchNorm1d(500) for _ in range(53)), nn.Linear(500, 2000), nn.Linear(2000, 4))
    )
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
    average = AveragedModel(model.module, multi_avg_fn=get_ema_multi_avg_fn(0.99))
    data = Images()
    sampler: DistributedSampler = DistributedSampler(data)
    loader = DataLoader(data, 2, sampler=sampler, num_workers=2)
    losses = []
    for epoch in range(1):
        sampler.set_epoch(epoch)
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            average.update_parameters(model.module)
            losses.append(loss.item())
            log(time.monotonic())
            if len(losses) == steps:
                break
    weights = b"".join(tensor.numpy().tobytes() for tensor in average.state_dict().values())
    log(hashlib.sha256(weights + repr(losses).encode()).hexdigest())
    dist.destroy_process_group()


if __name__ == "__main__":
    train(int(sys.argv[1]))
