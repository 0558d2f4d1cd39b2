"""Trains with Trainer or Lightning, and prints the learning rate of each update and the sum of the weights.

Its settings come from the variable SETTINGS and from `settings.json`. `fails_at` raises an error in that step.
"""

import json
import os
import sys

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

settings = {"rate": 0.01, "batch": 8, "accumulation": 1, "fails_at": None} | json.loads(os.environ["SETTINGS"])
if os.path.exists("settings.json"):
    with open("settings.json") as file:
        settings |= json.load(file)
STEPS = 12
torch.manual_seed(0)
rows = torch.randn(256, 4, dtype=torch.float64)
layer = torch.nn.Linear(4, 1, dtype=torch.float64)


def compute_loss(batch, step):
    if step == settings["fails_at"]:
        raise KeyError("a typo")
    return (layer(batch) - batch.sum(1, keepdim=True)).square().mean()


def print_rate(optimizer, *_):
    if os.environ["RANK"] == "0":
        print(f"rate={optimizer.param_groups[0]['lr']}", flush=True)


def run_trainer():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def forward(self, rows):
            return {"loss": compute_loss(rows, trainer.state.global_step)}

    arguments = TrainingArguments(
        "out", max_steps=STEPS, learning_rate=settings["rate"], per_device_train_batch_size=settings["batch"],
        gradient_accumulation_steps=settings["accumulation"], use_cpu=True, report_to=[], disable_tqdm=True,
        save_strategy="no",
    )  # fmt: skip
    trainer = Trainer(Model(), arguments, train_dataset=[{"rows": row} for row in rows])
    trainer.train()


def run_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.lr = layer, settings["rate"]

        def training_step(self, batch):
            return compute_loss(batch, self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), self.lr)
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / STEPS)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), max_steps=STEPS, precision="64-true", logger=False,
        accumulate_grad_batches=settings["accumulation"], enable_checkpointing=False, enable_progress_bar=False,
    )  # fmt: skip
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, settings["batch"], shuffle=True))


register_optimizer_step_post_hook(print_rate)
{"trainer": run_trainer, "lightning": run_lightning}[sys.argv[1]]()
print(f"sum={layer.weight.sum().item():.9f}", flush=True)
