"""A LightningCLI program, whose optimizer and scheduler exist before `fit`. Imports nothing of disttrain."""

import argparse
import hashlib
import os
from pathlib import Path

import lightning
import torch
from lightning.pytorch.cli import LightningCLI
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
parser.add_argument("--schedule", choices=["cosine", "mixed", "lossy"], default="cosine")
parser.add_argument("--own-folder", action="store_true", help="Create a folder in that of the logger.")
options = parser.parse_args()


class Model(lightning.LightningModule):
    def __init__(self, width: int = 24):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(8, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 1))

    def on_fit_start(self):
        if options.own_folder and self.global_rank == 0:
            Path(self.logger.log_dir, "samples").mkdir(parents=True)

    def training_step(self, batch, _):
        return (self.net(batch[0]) - batch[1]).square().mean()


class ValidatedModel(Model):
    def validation_step(self, batch, _):
        self.log("val_loss", (self.net(batch[0]) - batch[1]).square().mean(), sync_dist=True)


class Data(lightning.LightningDataModule):
    def train_dataloader(self):
        x = torch.randn(96, 8, generator=torch.Generator().manual_seed(2))
        return DataLoader(TensorDataset(x, x[:, :1] * x[:, 1:2]), batch_size=8, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.train_dataloader().dataset, batch_size=48)


class LossyScheduler(lr_scheduler.CosineAnnealingLR):
    def load_state_dict(self, state_dict):
        pass


class Interface(LightningCLI):
    def before_fit(self):
        """Build the other schedules before `fit`, as LightningCLI builds its own."""
        if options.schedule == "cosine":
            return
        optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        if options.schedule == "lossy":
            schedulers = [LossyScheduler(optimizer, 4)]
        else:
            phases = [lr_scheduler.LinearLR(optimizer, total_iters=2), lr_scheduler.CosineAnnealingLR(optimizer, 30)]
            plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=1, threshold=0.5)
            schedulers = [
                {"scheduler": lr_scheduler.SequentialLR(optimizer, phases, [2]), "interval": "step"},
                {"scheduler": lr_scheduler.CosineAnnealingLR(optimizer, 4), "frequency": 2},
                {"scheduler": plateau, "monitor": "val_loss"},
            ]
        self.model.configure_optimizers = lambda: ([optimizer], schedulers)


devices = int(os.environ["LOCAL_WORLD_SIZE"])
settings = {
    "seed_everything": 1,
    "trainer": {
        "max_epochs": 4, "accelerator": "cpu", "strategy": "ddp", "devices": devices, "num_nodes": 2 // devices,
        "default_root_dir": options.output_dir, "enable_progress_bar": False, "enable_model_summary": False,
    },
    "optimizer": {"class_path": "torch.optim.AdamW", "init_args": {"lr": 0.01}},
    "lr_scheduler": {"class_path": "torch.optim.lr_scheduler.CosineAnnealingLR", "init_args": {"T_max": 4}},
}  # fmt: skip
model_class = ValidatedModel if options.schedule == "mixed" else Model
cli = Interface(model_class, Data, args={"subcommand": "fit", "fit": settings})
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in cli.model.parameters())).hexdigest()[:16]
print(f"final rank={cli.trainer.global_rank} world=2 step={cli.trainer.global_step} digest={digest}\n", end="")
