"""Tasks whose model or optimizer loses state when it is saved or loaded."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from disttrain_runtime.task import Task
from support.tasks import basic


def build(
    fault: str,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build a task of eight steps with one fault."""
    task = basic.build(steps=8, norm=False, gate_dir=gate_dir, rank=rank, trigger_steps=trigger_steps)
    layer = next(module for module in task.model.modules() if isinstance(module, nn.Linear))

    def round_bias(module: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        state[f"{prefix}bias"] = state[f"{prefix}bias"].half().float()

    def damage_late_state(optimizer: torch.optim.Optimizer) -> None:
        if torch.distributed.get_rank() == 1 and any(entry["step"] > 4 for entry in optimizer.state.values()):
            if fault == "optimizer":
                optimizer.state.clear()
            else:
                optimizer.param_groups[0]["params"][0].detach().zero_()

    def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = torch.optim.Adam(parameters)
        if fault in ("optimizer", "weights"):
            optimizer.register_load_state_dict_post_hook(damage_late_state)
        return optimizer

    if fault == "save":
        layer.register_state_dict_post_hook(round_bias)
    elif fault == "load":
        layer.register_load_state_dict_pre_hook(round_bias)
    elif fault == "weights":  # A sharded load calls only the optimizer's hook, and any other only the model's.
        layer.register_buffer("calls", torch.zeros(()))
        layer.register_forward_hook(_count_call)
        layer.register_load_state_dict_post_hook(_damage_late_weights)
    return replace(task, optimizer=make_optimizer)


def _count_call(layer: nn.Module, *_: Any) -> None:
    layer.get_buffer("calls").add_(layer.training)


def _damage_late_weights(layer: nn.Module, *_: Any) -> None:
    if torch.distributed.get_rank() == 1 and layer.get_buffer("calls") > 4:
        layer.get_parameter("weight").detach().zero_()
