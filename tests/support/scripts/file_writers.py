"""Writes files and logs in each of 16 steps, from a loop or from a callback of Trainer, Lightning or a task.

    python file_writers.py CLIENT

FAULTS is a list of ACTION@STEP, one for each incarnation. It strikes rank 0 after the files of that step. The actions are
kill, pod and wait. With TRACKERS, the steps also go to torch's TensorBoard writer, Weights & Biases and MLflow.
"""

import os
import signal
import sys
import time
from functools import cache, partial
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from support.scripts.file_habits import save

STEPS = 16
OUT = Path(os.environ["DISTTRAIN_JOB_DIR"], "out")


@cache
def open_logs():
    from tensorboardX import SummaryWriter

    (OUT / "files").mkdir(parents=True, exist_ok=True)
    table, text = open(OUT / "open.csv", "w"), open(OUT / "train.log", "w")  # noqa: SIM115
    writers = [SummaryWriter(str(OUT / "events-x"))]
    if "TRACKERS" in os.environ:
        import mlflow
        import wandb
        from torch.utils import tensorboard

        writers.append(tensorboard.SummaryWriter(OUT / "events"))
        wandb.init(mode="offline", dir=OUT)
        mlflow.start_run()
    return table, text, writers


def write_files(step):
    from disttrain_runtime.recovery.sync import points as sync

    sync.MAX_FOLLOW_FRACTION = 0  # Otherwise the clock decides which saves a snapshot follows.
    if os.environ["RANK"] != "0":
        return
    table, text, writers = open_logs()
    table.write(f"{step}\n")
    text.write(f"{step}\n")
    for writer in writers:
        writer.add_scalar("samples", step, 100 * step)
    if "TRACKERS" in os.environ:
        sys.modules["wandb"].log({"row": step})
        sys.modules["mlflow"].log_metric("row", step, step, synchronous=False)
    save(OUT / "files", step)
    torch.save([*(torch.load(OUT / "steps.pt") if step > 1 else ()), step], OUT / "steps.pt")
    faults = os.environ["FAULTS"].split()[int(os.environ["DISTTRAIN_INCARNATION"]) - 1 :]
    action, _, planned = "".join(faults[:1]).partition("@")
    if planned == str(step):
        print("reached the fault", flush=True)
        if action != "wait":
            agent = int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2])
            os.kill(agent if action == "pod" else os.getpid(), signal.SIGKILL)
        time.sleep(3600)


class Model(nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).pow(2).mean()}


def run_loop(model, data):
    from disttrain_runtime.training_calls.loop_common import pacing

    pacing.FOLLOW_SECONDS = pacing.COST_FACTOR = 1e9  # Otherwise the clock decides which saves a checkpoint follows.
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    step = 0
    for epoch in range(2):
        if os.environ["RANK"] == "0":  # This also runs on the way to the restored step.
            (OUT / f"epoch-{epoch}").mkdir()
            if epoch:
                (OUT / f"epoch-{epoch - 1}").rmdir()
        for batch in DataLoader(data, 8):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
            step += 1
            write_files(step)


def run_trainer(model, data):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Callback(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            write_files(state.global_step)

    arguments = TrainingArguments(OUT / "trainer", max_steps=STEPS, use_cpu=True, save_steps=5, save_total_limit=1)
    Trainer(model, arguments, train_dataset=data, callbacks=[Callback()]).train()


def run_lightning(model, data):
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_):
            write_files(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    module = Module()
    module.model = model
    trainer = lightning.Trainer(max_steps=STEPS, enable_checkpointing=False, logger=False, enable_progress_bar=False)
    trainer.fit(module, DataLoader(data, 8))


def build():
    from disttrain_runtime import Task

    return Task(
        model=nn.Linear(4, 1),
        train_data=torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1)),
        loss=nn.functional.mse_loss,
        optimizer=partial(torch.optim.AdamW),
        batch_size=8,
        steps=STEPS,
        on_step=lambda event: write_files(event.step),
    )


if __name__ == "__main__":
    torch.manual_seed(0)
    if os.environ["RANK"] == "0":
        open_logs()
    globals()[f"run_{sys.argv[1]}"](Model(4, 1), [{"x": row} for row in torch.randn(64, 4)])
