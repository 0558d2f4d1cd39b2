"""A Task that every strategy can train. With the option `paced`, its steps are slow until the file `fast` exists."""

import os
import time
from functools import partial

import torch
from torch import nn

from disttrain_runtime import Task
from support.gpu.programs.common import CASES, JOB, get_steps, plan_faults, print_evaluation, print_result, print_start


class Block(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.norm = nn.LayerNorm(32)
        self.up_proj = nn.Linear(32, 64)
        self.down_proj = nn.Linear(64, 32)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        return x + self.dropout(self.down_proj(self.up_proj(self.norm(x)).tanh()))


def build(dropout: float = 0.1, print_weights: bool = True) -> Task:
    inject = plan_faults(5)
    model = nn.Sequential(Block(dropout), Block(dropout), nn.Linear(32, 4))

    class Samples(torch.utils.data.TensorDataset):
        def __getitem__(self, index):
            if "TEST_STEP" in os.environ:
                inject("load", int(os.environ["TEST_STEP"]), model)
            return super().__getitem__(index)

    data = Samples(torch.randn(64, 32), torch.randint(4, (64,)))

    def on_step(event):
        if event.step == 1 and event.is_rank_zero:
            print_start(0, model)
        if "paced" in CASES and not (JOB / "fast").exists():
            print(f"training with {torch.distributed.get_world_size()} ranks", flush=True)
            time.sleep(0.5)
        inject("start", event.step, model)
        os.environ["TEST_STEP"] = str(event.step)  # A variable would be restored.
        inject("validation", event.step, model)

    def compute_loss(outputs, targets):
        if "TEST_STEP" in os.environ and model.training:
            inject("forward", int(os.environ["TEST_STEP"]), model)
        return nn.functional.cross_entropy(outputs, targets)

    def on_end(event):
        print_evaluation(event.step, event.metrics["evalLoss"])
        if print_weights:
            print_result(model)

    return Task(
        model=model,
        train_data=data,
        eval_data=data,
        batch_size=16,
        steps=get_steps(8),
        loss=compute_loss if CASES else nn.functional.cross_entropy,
        optimizer=partial(torch.optim.AdamW, lr=0.003),
        tensor_plan={"*.up_proj": "colwise", "*.down_proj": "rowwise"},
        on_step=on_step,
        on_end=on_end,
    )
