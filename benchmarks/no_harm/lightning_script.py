"""A Lightning script with a loader worker, evaluations, a log and saves."""

import os
from pathlib import Path
from typing import Any

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.no_harm.shapes import Shape
from benchmarks.no_harm.workload import BATCH, Model, Rows, run


class Module(lightning.LightningModule):
    """Trains the shared model."""

    def __init__(self, model: Model) -> None:
        super().__init__()
        self.model = model

    def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
        loss = self.model(**batch)["loss"]
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: dict[str, Tensor], _: int) -> None:
        self.log("validation_loss", self.model(**batch)["loss"], sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


class Saver(ModelCheckpoint):
    """Saves after the epochs that the model's shape names."""

    def on_train_epoch_end(self, trainer: lightning.Trainer, module: Any) -> None:
        if trainer.current_epoch + 1 in module.model.shape.save_epochs:
            super().on_train_epoch_end(trainer, module)


def train(model: Model, shape: Shape, output_dir: Path) -> None:
    """Train one model."""
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=devices,
        num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
        strategy="ddp",
        max_epochs=shape.epochs,
        callbacks=[Saver(output_dir)],
        logger=CSVLogger(output_dir),
        log_every_n_steps=min(50, shape.epoch_steps),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = DataLoader(Rows(shape.epoch_steps, shape.batch_seconds), BATCH, shuffle=True, num_workers=1)
    trainer.fit(Module(model), loader, DataLoader(Rows(1), BATCH))


if __name__ == "__main__":
    run(train)
