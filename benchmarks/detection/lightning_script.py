"""Trains the workload with Lightning."""

from typing import Any

import lightning
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.detection.models import BATCH
from benchmarks.detection.workload import SampleNumbers, Workload


class Module(lightning.LightningModule):
    """Wraps the workload."""

    def __init__(self) -> None:
        super().__init__()
        self.workload = Workload()

    def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
        return self.workload(**batch)["loss"]

    def configure_optimizers(self) -> Any:
        parts = self.workload.parts
        return [parts.optimizer], [{"scheduler": parts.scheduler, "interval": "step"}]


if __name__ == "__main__":
    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        max_steps=module.workload.trial.steps,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, DataLoader(SampleNumbers(), BATCH, shuffle=True))
