"""Trains the common model as a `Task`."""

import torch
from common import BATCH_SIZE, EPOCHS, create_model_and_rows, print_digest

from disttrain_runtime import Task


def build() -> Task:
    net, rows = create_model_and_rows()
    return Task(
        model=net,
        train_data=rows,
        optimizer=lambda _: torch.optim.AdamW(net.layers.parameters(), 0.01),
        batch_size=2 * BATCH_SIZE,
        epochs=EPOCHS,
        on_end=lambda _: print_digest(net),
    )
