"""A task whose optimizer keeps its moments in a quantized tensor subclass."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import torch
from torch import nn

from disttrain_runtime.task import Task
from support.tasks import basic


def build(
    overlay: Path,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build a task with torchao's 8-bit AdamW from `overlay`. A smaller layer would not be quantized."""
    sys.path.insert(0, str(overlay))
    torch.compiler.set_stance("force_eager")  # torchao would compile its step.
    from torchao.optim import AdamW8bit

    def print_type(optimizer: torch.optim.Optimizer, *_: object) -> None:
        print("moments:", type(optimizer.state[optimizer.param_groups[0]["params"][0]]["exp_avg"]).__name__)

    def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer: torch.optim.Optimizer = AdamW8bit(parameters, lr=0.01)
        optimizer.register_step_post_hook(print_type)
        return optimizer

    task = basic.build(steps=24, width=512, gate_dir=gate_dir, rank=rank, trigger_steps=trigger_steps)
    return replace(task, optimizer=make_optimizer)
