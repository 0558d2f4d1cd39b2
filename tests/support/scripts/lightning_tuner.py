"""A Lightning script that tunes its learning rate for 40 steps and trains for 40. Imports nothing of disttrain."""

import argparse

import lightning
import torch
from lightning.pytorch.tuner import Tuner
from torch.utils.data import DataLoader, TensorDataset


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.lr = 0.01
        self.net = torch.nn.Linear(8, 1)

    def training_step(self, batch, _):
        return (self.net(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=self.lr)


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
options = parser.parse_args()
lightning.seed_everything(1)
x = torch.randn(160, 8)
model, data = Model(), DataLoader(TensorDataset(x, x[:, :1]), batch_size=8)
trainer = lightning.Trainer(
    max_epochs=4,
    accelerator="cpu",
    strategy="ddp",
    devices=2,
    default_root_dir=options.output_dir,
    enable_progress_bar=False,
    enable_model_summary=False,
)
Tuner(trainer).lr_find(model, data, num_training=40, early_stop_threshold=None, max_lr=0.05)
trainer.fit(model, data)
