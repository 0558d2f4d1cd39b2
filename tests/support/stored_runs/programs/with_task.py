"""Trains the common model as a `Task`."""

import time
from pathlib import Path

import torch
from common import BATCH_SIZE, EPOCHS, create_model_and_rows, report, report_weights

from disttrain_runtime import Task


def build() -> Task:
    net, rows = create_model_and_rows()
    return Task(
        model=net,
        train_data=rows,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, 0.01),
        batch_size=2 * BATCH_SIZE,
        epochs=EPOCHS,
        on_end=lambda _: report_weights(net),
    )


def build_private() -> Task:
    """Return a task for DP-SGD. It reports a forward pass in each step, also if this rank has drawn no sample."""
    net, rows = create_model_and_rows()

    def end_step(_):
        report("forward pass")
        time.sleep(0.5 * Path("slow").exists())

    return Task(
        model=net.layers,
        train_data=[(row["x"], row["labels"]) for row in rows],
        loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.01),
        batch_size=2 * BATCH_SIZE,
        epochs=EPOCHS,
        on_step=end_step,
    )
