"""LightningCLI with its default logger and a schedule that steps after each epoch."""

import lightning
import torch
from common import BATCH_SIZE, SAMPLES, build_regressor
from lightning.pytorch.cli import LightningCLI
from torch.utils.data import DataLoader


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = build_regressor()

    def training_step(self, batch, _):
        return (self.net(batch) - batch.sum(1, keepdim=True)).pow(2).mean()


class Data(lightning.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(torch.randn(SAMPLES, 8), batch_size=BATCH_SIZE, shuffle=True)


arguments = """
    fit --seed_everything=1 --trainer.max_epochs=3 --trainer.accelerator=cpu --trainer.enable_progress_bar=false
    --optimizer=AdamW --optimizer.lr=0.01 --lr_scheduler=CosineAnnealingLR --lr_scheduler.T_max=3
"""
LightningCLI(Model, Data, args=arguments.split())
