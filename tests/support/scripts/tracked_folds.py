"""Trains two folds of 8 steps that report to MLflow, Weights & Biases and TensorBoard, and prints the MLflow runs.

Each argument after the framework is a fault, `FOLD:STEP:RANK:SIGNAL`, which happens once.
"""

import os
import signal
import sys
from pathlib import Path

import mlflow
import torch
import wandb

RANK = int(os.environ["RANK"])
ROWS = [{"x": torch.full((4,), float(index))} for index in range(16)]


def inject_fault(fold, step):
    for fault in sys.argv[2:]:
        if fault.startswith(f"{fold}:{step}:{RANK}:") and not Path(fault).exists():
            Path(fault).touch()
            os.kill(os.getpid(), signal.Signals[fault.rpartition(":")[2]])


def run_loop(fold):
    from torch.utils.tensorboard import SummaryWriter

    if Path(f"done-{fold}").exists():
        return
    optimizer = torch.optim.SGD([torch.ones(1)])
    with mlflow.start_run(run_name=f"fold-{fold}"), SummaryWriter(comment=f"fold-{fold}") as writer:
        run = wandb.init(config={"fold": fold})
        if run.settings.resume:
            run.config.update({"pid": 0})  # A server would send the earlier value.
        run.config.pid = os.getpid()
        assert mlflow.log_param("pid", os.getpid()) == os.getpid()
        mlflow.log_params({"process": os.getpid()})
        for step in range(8):
            inject_fault(fold, step)
            optimizer.step()
            writer.add_scalar("loss", 1.0, step)
    Path(f"done-{fold}").touch()


def run_trainer(fold):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, x):
            inject_fault(fold, trainer.state.global_step)
            return {"loss": super().forward(x).square().mean()}

    arguments = TrainingArguments(
        output_dir=f"fold-{fold}", use_cpu=True, disable_tqdm=True, max_steps=8, per_device_train_batch_size=1,
        logging_steps=1, save_steps=2, report_to=["mlflow", "wandb", "tensorboard"],
    )  # fmt: skip
    trainer = Trainer(model=Model(4, 1), args=arguments, train_dataset=ROWS)
    trainer.train()


def run_lightning(fold):
    import lightning
    from lightning.pytorch.loggers import MLFlowLogger, TensorBoardLogger, WandbLogger

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            inject_fault(fold, self.global_step)
            loss = self.layer(batch["x"]).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=1, num_nodes=2, max_steps=8, log_every_n_steps=1,
        enable_progress_bar=False, logger=[TensorBoardLogger("."), MLFlowLogger(), WandbLogger()],
    )  # fmt: skip
    trainer.fit(Model(), torch.utils.data.DataLoader(ROWS))


for fold in range(2):
    {"loop": run_loop, "trainer": run_trainer, "lightning": run_lightning}[sys.argv[1]](fold)
    wandb.finish()
if RANK == 0:
    runs = mlflow.search_runs(search_all_experiments=True, output_format="list")
    print("mlflow runs:", *(run.info.status for run in runs))
