"""Trains the paced model with Lightning, without periodic saves of its own."""

from __future__ import annotations

import os
from typing import Any

import lightning
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from benchmarks.goodput.workload import build_optimizer
from benchmarks.overhead.model import BATCH, STEPS, VOLUME, PacedModel, build_data, log_step, save_weights


class PacedModule(PacedModel, lightning.LightningModule):
    """The paced model with the hooks of Lightning."""

    def training_step(self, batch: dict[str, Tensor]) -> Tensor:
        return self(**batch)["loss"]

    def on_train_batch_end(self, *_: Any) -> None:
        log_step(self.global_step, self)

    def configure_optimizers(self) -> Optimizer:
        return build_optimizer(self.parameters())


def main() -> None:
    """Train, and save the weights."""
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=devices, num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
        max_steps=STEPS, default_root_dir=VOLUME, enable_checkpointing=False, logger=False, enable_progress_bar=False,
    )  # fmt: skip
    module = PacedModule()
    trainer.fit(module, DataLoader(build_data(), BATCH))
    save_weights(module)


if __name__ == "__main__":
    main()
