"""The program of `device_waits`. It writes where each step has waited for the simulated GPU into `waits-RANK.json`.

Every loop has BatchNorm, a constant buffer, a moving average, logged metrics and a `GradScaler`.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader

from disttrain_runtime import ignore_state, log_metrics, resumable

BATCH_SIZE = 4
_counts: list[Counter[str]] = []


class Net(nn.Module):
    """A small model that records the waits so far in each forward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(160, 128), nn.BatchNorm1d(128), nn.Dropout(0.1), nn.Linear(128, 1))
        self.table = nn.Buffer(torch.ones(160))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        _counts.append(torch.get_device_module().host_waits.copy())
        return {"loss": nn.functional.mse_loss(self.layers(x * self.table), labels)}


class Average:
    """A moving average of the parameters."""

    def __init__(self, net: Net) -> None:
        self.values = [parameter.detach().clone() for parameter in net.parameters()]

    def update(self, net: Net) -> None:
        for value, parameter in zip(self.values, net.parameters(), strict=True):
            value.lerp_(parameter.detach(), 0.1)

    def state_dict(self) -> dict[str, Any]:
        return {"values": self.values}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for value, saved in zip(self.values, state["values"], strict=True):
            value.copy_(saved)


def _run_trainer(net: Net, rows: Any, device: torch.device) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Averaging(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            self.average = Average(net)

        def on_step_end(self, *_: Any, **__: Any) -> None:
            self.average.update(net)

    settings = TrainingArguments(
        "out", num_train_epochs=1, per_device_train_batch_size=BATCH_SIZE, fp16=True, logging_steps=1,
        save_strategy="no", disable_tqdm=True, ddp_find_unused_parameters=False,
    )  # fmt: skip
    Trainer(net, settings, train_dataset=rows, callbacks=[Averaging()]).train()


def _run_lightning(net: Net, rows: Any, device: torch.device) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = net

        def on_train_start(self) -> None:
            self.average = Average(net)

        def training_step(self, batch: Any) -> Any:
            loss = self.net(**batch)["loss"]
            self.log_dict({"train_loss": loss, "error": loss.sqrt()}, on_epoch=True, sync_dist=True)
            return loss

        def on_train_batch_end(self, *_: Any) -> None:
            self.average.update(net)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(net.parameters())

    lightning.Trainer(
        max_epochs=1, strategy="ddp", devices=2, precision="16-mixed", logger=False, enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(Module(), DataLoader(rows, BATCH_SIZE))  # fmt: skip


def _run_own_loop(net: Net, rows: Any, device: torch.device) -> None:
    torch.accelerator.set_device_index(device.index)
    dist.init_process_group("nccl")
    optimizer = torch.optim.AdamW(net.to(device).parameters())
    scaler = torch.GradScaler(device.type)
    average = Average(net)
    loader = DataLoader(rows[device.index :: 2], BATCH_SIZE)
    ddp = nn.parallel.DistributedDataParallel(net)
    for batch in resumable(loader):
        optimizer.zero_grad()
        loss = ddp(batch["x"].to(device), batch["labels"].to(device))["loss"]
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        average.update(net)
        log_metrics(loss=loss, error=loss.sqrt())
    dist.destroy_process_group()


def main() -> None:
    """Train with two ranks. The arguments are the kind of loop, the number of steps and the output directory."""
    loop, steps, folder = sys.argv[1:]
    ignore_state(_counts)
    torch.manual_seed(0)
    rows = [{"x": x, "labels": x[:1]} for x in torch.randn(2 * BATCH_SIZE * (int(steps) + 1), 160)]
    device = torch.device(int(os.environ["LOCAL_RANK"]))
    {"trainer": _run_trainer, "lightning": _run_lightning, "own_loop": _run_own_loop}[loop](Net(), rows, device)
    waits = [after - before for before, after in itertools.pairwise(_counts)]
    Path(folder, f"waits-{device.index}.json").write_text(json.dumps(waits[-int(steps) :]))


if __name__ == "__main__":
    main()
