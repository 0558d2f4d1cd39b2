"""Trains for 12 steps with Trainer, Lightning, a loop or `protect`, and prints the step and the rate of each update.

The loss is in `losses.py` of the working directory. The variable DRAWN has the values that the set-up draws, and
`settings.json` the ones that the user has set. The first start of the first job fails in step 6.
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

sys.path.append(os.getcwd())
from losses import compute_loss

settings = {"dropout": 0.1, "name": "first", "word": "first", "folder": "out/2026-01-02_10-00-00"}
with open("settings.json") as file:
    settings |= json.load(file) | json.loads(os.environ["DRAWN"])
if "library" in settings:
    library = sys.modules[settings["library"]] = type(sys)(settings["library"])
STEPS = 12
torch.manual_seed(0)
rows = torch.randn(96, 4)
layers = nn.Sequential(nn.Dropout(settings["dropout"]), nn.Linear(4, 1))


def forward(batch, step):
    if step == 5 and not Path("failed").exists():
        Path("failed").touch()
        raise KeyError("a typo")
    return compute_loss(layers(batch), batch.sum(1, keepdim=True))


def run_trainer():
    from transformers import Trainer, TrainingArguments

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def forward(self, rows):
            return {"loss": forward(rows, trainer.state.global_step)}

    arguments = TrainingArguments(
        settings["folder"], max_steps=STEPS, learning_rate=settings["rate"], lr_scheduler_type="constant", use_cpu=True,
        report_to=[], disable_tqdm=True, save_strategy="no", run_name=settings["name"],
    )  # fmt: skip
    trainer = Trainer(Model(), arguments, train_dataset=[{"rows": row} for row in rows])
    trainer.train()


def run_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers, self.run_name, self.word = layers, settings["name"], settings["word"]

        def training_step(self, batch):
            return forward(batch, self.global_step)

        def configure_optimizers(self):  # Nothing shows the rate before this is called.
            return torch.optim.AdamW(self.parameters(), settings["rate"])

    trainer = lightning.Trainer(
        accelerator="cpu", max_steps=STEPS, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        default_root_dir=settings["folder"],
    )  # fmt: skip
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, 8))


def run_loop():
    model = layers
    optimizer = torch.optim.AdamW(model.parameters(), settings["rate"])
    for step in range(STEPS):
        optimizer.zero_grad()
        forward(rows[8 * step : 8 * step + 8], step).backward()
        optimizer.step()


def run_protect():
    from disttrain_runtime import protect

    optimizer = torch.optim.AdamW(layers.parameters(), settings["rate"])
    with protect(model=layers, optimizer=optimizer) as run:
        for step in range(run.step, STEPS):
            optimizer.zero_grad()
            forward(rows[8 * step : 8 * step + 8], step).backward()
            optimizer.step()
            run.end_step()


register_optimizer_step_post_hook(lambda optimizer, *_: print(f"rate={optimizer.param_groups[0]['lr']}", flush=True))
train = {"trainer": run_trainer, "lightning": run_lightning, "loop": run_loop, "protect": run_protect}[sys.argv[1]]
if "trials" in settings:
    import optuna

    def objective(trial):
        settings["rate"] = settings["trials"][trial.number]
        train()
        return 0.0

    optuna.create_study().optimize(objective, n_trials=len(settings["trials"]))
else:
    train()
