"""The DistributedDataParallel baseline, which several others extend."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from benchmarks.strategies.baselines.base import Baseline


class Ddp(Baseline):
    """DistributedDataParallel with an optional communication hook."""

    @override
    def setup(self) -> None:
        super().setup()
        self.model = DistributedDataParallel(self.task.model, gradient_as_bucket_view=True)
        if (hook := self.hook()) is not None:
            self.model.register_comm_hook(*hook)

    def hook(self) -> tuple[Any, Callable[..., Any]] | None:
        """Return the state and the function for `register_comm_hook`, or None."""
        return None

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.task.loss(self.model(inputs), targets))
        self.optimizer.step()
