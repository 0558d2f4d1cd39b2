"""A Lightning module with a generated run name among its hyperparameters. Rank zero is killed once, in step 25."""

import os
import random
import signal
import string
import time
from pathlib import Path

import lightning
import torch

JOB_DIR = Path(os.environ.get("DISTTRAIN_JOB_DIR", "."))


class Module(lightning.LightningModule):
    def __init__(self, run_name):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch):
        if self.global_step == 25 and self.global_rank == 0 and not (JOB_DIR / "killed").exists():
            # It is committed in the background.
            while (JOB_DIR / "checkpoints").exists() and not any(JOB_DIR.glob("checkpoints/*/step-00000020")):
                time.sleep(0.01)
            (JOB_DIR / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


torch.manual_seed(0)
module = Module("".join(random.SystemRandom().choices(string.ascii_lowercase, k=8)))
trainer = lightning.Trainer(
    max_steps=30, accelerator="cpu", logger=False, enable_checkpointing=False, enable_progress_bar=False
)
trainer.fit(module, torch.utils.data.DataLoader(torch.randn(256, 8), batch_size=4))
