"""The program of `device_waits`. It writes where each step has waited for the simulated GPU into `waits-RANK.json`.

The model has BatchNorm and a constant buffer. The scripts add a moving average, logged metrics and a `GradScaler`.
`loop_without_waits` has no scaler, whose wait in each step would also complete the copies that disttrain has started.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from disttrain_runtime import Task, ignore_state, log_metrics
from disttrain_runtime.recovery.snapshots.taker import SnapshotTaker

BATCH_SIZE = 4
_counts: list[Counter[str]] = []
_snapshots: list[int] = []


class Net(nn.Module):
    """A small model that records the waits so far in each forward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(160, 128), nn.BatchNorm1d(128), nn.Dropout(0.1), nn.Linear(128, 1))
        self.table = nn.Buffer(torch.ones(160))

    def forward(self, x: Tensor, labels: Tensor | None = None) -> Any:
        _counts.append(torch.get_device_module().host_waits.copy())
        outputs = self.layers(x * self.table)
        return outputs if labels is None else {"loss": nn.functional.mse_loss(outputs, labels)}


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


def _run_own_loop(net: Net, rows: Any, device: torch.device, *, waits: bool = True) -> None:
    torch.accelerator.set_device_index(device.index)
    dist.init_process_group("nccl")
    optimizer = torch.optim.AdamW(net.to(device).parameters())
    scaler = torch.GradScaler(device.type, enabled=waits)
    average = Average(net)
    loader = DataLoader(rows[device.index :: 2], BATCH_SIZE)
    ddp = nn.parallel.DistributedDataParallel(net)
    for batch in loader:
        optimizer.zero_grad()
        loss = ddp(**{name: value.to(device, non_blocking=not waits) for name, value in batch.items()})["loss"]
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        average.update(net)
        log_metrics(error=loss.sqrt())
        if not waits:  # Otherwise the runtime takes the loss from the backward pass, and removes its scale.
            log_metrics(loss=loss)
    dist.destroy_process_group()


def build_task(steps: int, folder: str) -> Task:
    """Return the model as a `Task`."""
    _start_recording()
    inputs = torch.randn(2 * BATCH_SIZE * (steps + 1), 160)
    return Task(
        model=Net(),
        train_data=TensorDataset(inputs, inputs[:, :1]),
        batch_size=2 * BATCH_SIZE,
        steps=steps + 1,
        loss=nn.functional.mse_loss,
        optimizer=torch.optim.AdamW,
        on_end=lambda _: _write_waits(steps, folder),
    )


def _start_recording() -> None:
    ignore_state(_counts)
    ignore_state(_snapshots)
    take = SnapshotTaker.take_blocking

    def record_and_take(self: SnapshotTaker, client: Any, step: int, *args: Any, **kwargs: Any) -> None:
        _snapshots.append(step)
        take(self, client, step, *args, **kwargs)

    SnapshotTaker.take_blocking = record_and_take  # type: ignore[method-assign]


def _write_waits(steps: int, folder: str) -> None:
    waits = [after - before for before, after in itertools.pairwise(_counts)]
    result = {"waits": waits[-steps:], "snapshots": [step for step in _snapshots if step <= steps]}
    Path(folder, f"waits-{os.environ['RANK']}.json").write_text(json.dumps(result))


def main() -> None:
    """Train with two ranks. The arguments are the kind of loop, the number of steps and the output directory."""
    loop, steps, folder = sys.argv[1:]
    _start_recording()
    torch.manual_seed(0)
    rows = [{"x": x, "labels": x[:1]} for x in torch.randn(2 * BATCH_SIZE * (int(steps) + 1), 160)]
    device = torch.device(int(os.environ["LOCAL_RANK"]))
    loops: dict[str, Any] = {
        "trainer": _run_trainer,
        "lightning": _run_lightning,
        "own_loop": _run_own_loop,
        "loop_without_waits": partial(_run_own_loop, waits=False),
    }
    loops[loop](Net(), rows, device)
    _write_waits(int(steps), folder)


if __name__ == "__main__":
    main()
