"""The base class of the baselines."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

from disttrain_runtime.task import Task


class Baseline(ABC):
    """One rank of a plain PyTorch training loop. `settings` holds the strategy's non-default settings."""

    def __init__(self, task: Task, settings: dict[str, Any]) -> None:
        self.task = task
        self.settings = settings
        self.rank = dist.get_rank()
        self.world_size = dist.get_world_size()
        self.steps = 0
        self.batches = self._iterate_batches()
        self.setup()

    def setup(self) -> None:
        """Prepare the model and the optimizer."""
        self.optimizer = self.task.optimizer(self.task.model.parameters())

    def step(self) -> None:
        """Train on the next batch."""
        inputs, targets = next(self.batches)
        self.steps += 1
        self.train(inputs, targets)

    @abstractmethod
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        """Run one optimizer step on this rank's slice of a batch."""

    @property
    def layers(self) -> list[nn.Module]:
        """The layers of the model, which is an nn.Sequential."""
        return list(self.task.model.children())

    def data_parallel_position(self) -> tuple[int, int]:
        """Return this rank's data-parallel rank and the data-parallel size."""
        return self.rank, self.world_size

    def _iterate_batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        dp_rank, dp_size = self.data_parallel_position()
        sampler: DistributedSampler[Any] = DistributedSampler(self.task.train_data, num_replicas=dp_size, rank=dp_rank)
        loader = DataLoader(self.task.train_data, self.task.batch_size // dp_size, sampler=sampler)
        epoch = 0
        while True:
            sampler.set_epoch(epoch)
            yield from loader
            epoch += 1
