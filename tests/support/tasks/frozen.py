"""Tasks in which most parameters are frozen."""

from __future__ import annotations

from pathlib import Path

import torch

from disttrain_runtime.task import Task
from support.tasks import parallel


def build(
    marker: Path,
    until: int | None = None,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build residual blocks of which only the last is trained.

    A process that starts while the file `marker` exists gets one other frozen weight, as if its source had changed.
    """
    task = parallel.build(until=until, gate_dir=gate_dir, rank=rank, trigger_steps=trigger_steps)
    layers = list(task.model.children())
    for layer in layers[:-2]:
        layer.requires_grad_(False)
    if marker.exists():
        with torch.no_grad():
            next(layers[0].parameters())[0, 0] += 1
    return task


def build_lora() -> Task:
    """Build a GPT-2, whose embedding is tied to its head, with adapters."""
    from peft import LoraConfig, get_peft_model

    from support.tasks import hub_models

    adapter = LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")
    return hub_models.make_task("gpt2", model=get_peft_model(hub_models.make_model("gpt2"), adapter))
