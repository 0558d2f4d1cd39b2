"""Trains a model with Trainer, and writes what one step costs as JSON. Imports nothing of disttrain."""

from __future__ import annotations

import json
import statistics
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments

WARM_UP = 10
STEPS = 100


class Classifier(nn.Module):
    """Returns the loss of some layers."""

    def __init__(self, body: nn.Module) -> None:
        super().__init__()
        self.body = body

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.cross_entropy(self.body(inputs), labels)}


def build_layers(name: str) -> list[nn.Module]:
    """Return the layers that a model has before its last one."""
    if name == "batchnorm":  # As many running statistics as ResNet-50 has, and no parameters.
        norms = [nn.BatchNorm1d(500, affine=False) for _ in range(53)]
        return [nn.ConstantPad1d((0, 496), 0.0), *norms, nn.ConstantPad1d((0, -496), 0.0)]
    if name == "deep":  # As many modules as a large language model with LoRA has. Running them would hide the cost.
        layer = nn.Identity()
        layer.unused = nn.ModuleList(nn.Linear(4, 4, bias=False) for _ in range(3000)).requires_grad_(False)
        return [layer]
    return []


def main() -> None:
    """Train the model that the first argument names, and write the file that the second names."""
    name, result = sys.argv[1:]
    samples: list[tuple[int, int, float]] = []

    class Sampler(TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            fields = Path("/proc/net/dev").read_text().partition("lo:")[2].split()
            samples.append((int(fields[0]), int(fields[1]), time.process_time()))

    torch.manual_seed(0)
    model = Classifier(nn.Sequential(*build_layers(name), nn.Linear(4, 4)))
    rows = [{"inputs": torch.randn(4), "labels": index % 4} for index in range(8192)]
    arguments = TrainingArguments(
        f"{result}.out", max_steps=WARM_UP + STEPS + 1, save_strategy="no", logging_strategy="no",
        per_device_train_batch_size=2, use_cpu=True, report_to=[], disable_tqdm=True,
        ddp_find_unused_parameters=False, ddp_broadcast_buffers=False,
    )  # fmt: skip
    Trainer(model, arguments, train_dataset=rows, callbacks=[Sampler()]).train()
    if arguments.process_index == 0:
        sizes, packets, times = zip(*samples[WARM_UP:], strict=True)
        milliseconds = [1e3 * (after - before) for before, after in pairwise(times)]
        cost = {
            "kb_per_rank": (sizes[-1] - sizes[0]) / 1e3 / STEPS / arguments.world_size,
            "packets_per_rank": (packets[-1] - packets[0]) / STEPS / arguments.world_size,
            "cpu_ms": statistics.quantiles(milliseconds, n=10)[0],
            "mean_cpu_ms": statistics.mean(milliseconds),
        }
        Path(result).write_text(json.dumps(cost))


if __name__ == "__main__":
    main()
