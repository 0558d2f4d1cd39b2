"""Lightning with an optimizer whose state is more than equal float tensors. Imports nothing of disttrain."""

import argparse
import hashlib
import importlib
import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from planned_faults import reach
from torch import nn
from torch.utils.data import DataLoader

OPTIMIZERS = {
    "came_bf16": ("came_pytorch", "CAME", {}),
    "8bit": ("torchao.optim", "AdamW8bit", {}),
    "schedule_free": ("schedulefree", "AdamWScheduleFree", {}),
    "zero": ("torch.distributed.optim", "ZeroRedundancyOptimizer", {"optimizer_class": torch.optim.AdamW}),
}


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))

    def training_step(self, batch, _):
        reach(self.global_step)
        return (self.net(batch) - batch.flip(1)).pow(2).mean()

    def configure_optimizers(self):
        module, name, settings = OPTIMIZERS[options.optimizer]
        return getattr(importlib.import_module(module), name)(self.parameters(), lr=1e-2, **settings)


class ScheduleFreeModel(Model):
    """The optimizer replaces the weights with their average for each evaluation."""

    def on_train_batch_start(self, *_):
        self.trainer.optimizers[0].train()

    def on_validation_start(self):
        self.trainer.optimizers[0].eval()

    def validation_step(self, batch, _):
        reach(f"eval{self.global_step}")
        self.log("error", (self.net(batch) - batch.flip(1)).pow(2).mean(), sync_dist=True)


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
parser.add_argument("optimizer", choices=OPTIMIZERS)
options = parser.parse_args()
lightning.seed_everything(1)
evaluates = options.optimizer == "schedule_free"
model = ScheduleFreeModel() if evaluates else Model()
data = torch.randn(48, 64)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_epochs=4,
    logger=False,
    enable_progress_bar=False,
    callbacks=[ModelCheckpoint(options.output_dir, every_n_train_steps=5)],
    precision="bf16-true" if options.optimizer == "came_bf16" else "32-true",
)
trainer.fit(model, DataLoader(data, batch_size=4, shuffle=True), DataLoader(data, batch_size=8) if evaluates else None)
digest = hashlib.sha256(b"".join(p.detach().float().numpy().tobytes() for p in model.parameters())).hexdigest()[:12]
print(f"final rank={trainer.global_rank} world=2 step={trainer.global_step} digest={digest}\n", end="", flush=True)
