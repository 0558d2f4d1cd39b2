"""Trains a tiny model for one epoch, with two loader workers that augment. Imports nothing of disttrain.

The arguments are a log file, the number of steps, the step in which the rank is killed once, and the kind of loop.
After the restart, it logs each batch that is loaded and each that is trained on.
"""

from __future__ import annotations

import hashlib
import os
import random
import signal
import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

LOG, STEPS, KILL, KIND = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]


def log(name: str, value: object) -> None:
    """Append a line to the log."""
    with LOG.open("a") as file:
        print(name, value, file=file)


def is_restarted() -> bool:
    """Return whether this process has started after the kill."""
    return os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"


class Samples(Dataset):
    """Draws from each kind of generator. A batch has one sample."""

    def __init__(self) -> None:
        self.generator = np.random.default_rng(0)

    def __len__(self) -> int:
        return STEPS

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        if is_restarted():
            log("load", index)
        noise = [random.random(), np.random.rand(), torch.rand(()).item(), self.generator.random()]
        return {"rows": torch.tensor([index / STEPS, *noise])}


class Model(nn.Linear):
    """A model whose weights depend on every batch."""

    def forward(self, rows: Tensor, step: int) -> Tensor:  # type: ignore[override]
        """Return the loss, given the number of completed steps."""
        if is_restarted():
            log("step", step)
        elif step + 1 == KILL:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().forward(rows).mean()


def train_with_loop(model: Model) -> None:
    """Train in a plain loop."""
    dist.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loader = DataLoader(Samples(), shuffle=True, num_workers=2)
    for step, batch in enumerate(loader):
        optimizer.zero_grad()
        wrapped(batch["rows"], step).backward()
        optimizer.step()


def train_with_trainer(model: Model) -> None:
    """Train with the Hugging Face Trainer."""
    from transformers import Trainer, TrainingArguments

    class StepTrainer(Trainer):
        def compute_loss(self, model: Any, inputs: Any, *_: Any, **_options: Any) -> Any:
            return model(inputs["rows"], self.state.global_step)

    arguments = TrainingArguments(
        str(LOG.with_name("out")), num_train_epochs=1, per_device_train_batch_size=1, use_cpu=True, optim="sgd",
        lr_scheduler_type="constant", save_strategy="no", report_to=[], disable_tqdm=True, dataloader_num_workers=2,
    )  # fmt: skip
    StepTrainer(model, arguments, train_dataset=Samples()).train()


def train_with_lightning(model: Model) -> None:
    """Train with Lightning."""
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> Any:
            return self.model(batch["rows"], self.global_step)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.01)

    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=1, max_epochs=1, logger=False, enable_progress_bar=False,
        enable_checkpointing=False,
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(Samples(), shuffle=True, num_workers=2))


if __name__ == "__main__":
    torch.manual_seed(0)
    result = Model(5, 1)
    {"loop": train_with_loop, "trainer": train_with_trainer, "lightning": train_with_lightning}[KIND](result)
    log("digest", hashlib.sha256(result.weight.detach().numpy().tobytes()).hexdigest())
    if dist.is_initialized():
        dist.destroy_process_group()
