"""A LightningModule has batch normalization and calls `self(x)` in its training step. Imports nothing of disttrain."""

import argparse
import hashlib
import os

import lightning
import torch
from torch.utils.data import DataLoader, TensorDataset


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(8, 32), torch.nn.BatchNorm1d(32), torch.nn.ReLU(), torch.nn.Linear(32, 1)
        )

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, batch_idx):
        return (self(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
options = parser.parse_args()
lightning.seed_everything(1)
x = torch.randn(96, 8)
model, devices = Model(), int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    max_epochs=4,
    accelerator="cpu",
    strategy="ddp",
    devices=devices,
    num_nodes=2 // devices,
    default_root_dir=options.output_dir,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(model, DataLoader(TensorDataset(x, x[:, :1] * x[:, 1:2]), batch_size=8, shuffle=True))
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:16]
print(f"final rank={trainer.global_rank} world=2 step={trainer.global_step} digest={digest}\n", end="")
