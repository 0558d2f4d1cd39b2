"""Baselines for features within a rank: mixed precision, activation checkpointing and DP-SGD."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from opacus import PrivacyEngine
from opacus.distributed import DifferentiallyPrivateDistributedDataParallel
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing
from torch.utils.data import DataLoader
from typing_extensions import override

from benchmarks.strategies.baselines.base import Baseline
from benchmarks.strategies.baselines.ddp import Ddp


class Autocast(Ddp):
    """DDP with autocast, and gradient scaling for fp16."""

    @override
    def setup(self) -> None:
        super().setup()
        self.dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}[self.settings["precision"]]
        self.scaler = torch.amp.GradScaler("cpu", enabled=self.dtype is torch.float16)

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        with torch.autocast("cpu", dtype=self.dtype):
            loss = self.task.loss(self.model(inputs), targets)
        torch.autograd.backward(self.scaler.scale(loss))
        self.scaler.step(self.optimizer)
        self.scaler.update()


class ActivationCheckpointing(Ddp):
    """DDP with activation checkpointing of every linear layer."""

    @override
    def setup(self) -> None:
        apply_activation_checkpointing(self.task.model, check_fn=lambda layer: isinstance(layer, nn.Linear))
        super().setup()


class Opacus(Baseline):
    """DP-SGD as in the Opacus tutorial, with its data-parallel wrapper and Poisson sampling."""

    @override
    def setup(self) -> None:
        super().setup()
        privacy = self.settings["privacy"]
        self.model, self.optimizer, self.loader = PrivacyEngine().make_private(
            module=DifferentiallyPrivateDistributedDataParallel(self.task.model),
            optimizer=self.optimizer,
            data_loader=DataLoader(self.task.train_data, self.task.batch_size),
            noise_multiplier=privacy.noise_multiplier,
            max_grad_norm=privacy.max_grad_norm,
        )

    @override
    def _iterate_batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        while True:
            yield from self.loader

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.task.loss(self.model(inputs), targets))
        self.optimizer.step()
