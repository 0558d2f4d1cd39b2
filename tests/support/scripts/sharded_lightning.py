"""Lightning's ModelParallelStrategy with FSDP2 on CPU ranks. It trains for 20 steps and has no code to resume."""

import argparse
import hashlib
import os

import lightning
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
options = parser.parse_args()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4))

    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, inputs, _):
        return nn.functional.cross_entropy(self.net(inputs), inputs[:, :4].argmax(1))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)

    def on_train_end(self):
        digest = hashlib.sha256(b"".join(p.full_tensor().detach().numpy().tobytes() for p in self.parameters()))
        result = f"step={self.global_step} digest={digest.hexdigest()[:16]} wrapper={type(self.net).__name__}"
        print(f"final rank={self.global_rank} world={self.trainer.world_size} {result}\n", end="", flush=True)


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy=ModelParallelStrategy(int(os.environ["WORLD_SIZE"]), 1),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_steps=20,
    default_root_dir=options.output_dir,
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(Model(), DataLoader(torch.randn(80, 16), batch_size=8, shuffle=True))
