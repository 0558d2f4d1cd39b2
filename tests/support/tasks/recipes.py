"""Tasks with the parts of common training recipes: an EMA, callbacks, two optimizers and a metric-driven schedule."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, softplus
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import TensorDataset
from typing_extensions import override

from disttrain_runtime.task import Task, TaskEvent
from support.tasks.basic import StepHook, wait_at_gate

STEPS, SAMPLES, BATCH_SIZE = 12, 32, 8


def make_plain_task(**fields: Any) -> Task:
    """Make a classification task with four steps per epoch. `fields` replace or add fields."""
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 4))
    data = TensorDataset(torch.randn(SAMPLES, 8), torch.randint(4, (SAMPLES,)))
    usual = {"model": model, "train_data": data, "loss": cross_entropy, "optimizer": partial(torch.optim.SGD, lr=0.1)}
    return Task(**usual | {"batch_size": BATCH_SIZE, "steps": STEPS} | fields)


def make_muon_and_adamw(parameters: Iterable[nn.Parameter]) -> list[torch.optim.Optimizer]:
    found = list(parameters)
    muon = torch.optim.Muon([p for p in found if p.dim() == 2], lr=0.02)
    return [muon, torch.optim.AdamW([p for p in found if p.dim() != 2], lr=0.01)]


def build(
    steps: int = STEPS,
    evaluates: bool = True,
    averages: bool = True,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build a task with all the parts. Each result after the first halves the learning rates."""
    task = make_plain_task(steps=steps, optimizer=make_muon_and_adamw, tensor_plan={"0": "column", "2": "row"})
    average = AveragedModel(task.model, multi_avg_fn=get_ema_multi_avg_fn(0.8))
    history = nn.Module()
    history.register_buffer("losses", torch.zeros(STEPS))

    def on_step(event: TaskEvent) -> None:
        if averages:
            average.update_parameters(task.model)
        history.get_buffer("losses")[event.step - 1] += event.metrics["loss"]
        print_event("step", event)

    return replace(
        task,
        loss=StepHook(cross_entropy, rank, trigger_steps, partial(wait_at_gate, gate_dir or Path())),
        schedule=partial(ReduceLROnPlateau, factor=0.5, patience=0, threshold=0.9),
        eval_data=task.train_data if evaluates else None,
        extra_state={"history": history} | ({"average": average} if averages else {}),
        on_step=on_step,
        on_evaluation=partial(print_event, "evaluation") if evaluates else None,
        on_end=partial(print_event, "end"),
    )


def print_event(kind: str, event: TaskEvent) -> None:
    assert event.is_rank_zero == (os.environ["RANK"] == "0")
    sys.stdout.write(f"event {json.dumps([kind, event.step, event.metrics])}\n")
    sys.stdout.flush()


def read_events(output: str, kind: str) -> list[tuple[int, dict[str, float]]]:
    """Return the step and the metrics of each event of one kind that a rank has printed."""
    events = (json.loads(line.removeprefix("event ")) for line in output.splitlines() if line.startswith("event "))
    return [(step, metrics) for name, step, metrics in events if name == kind]


def build_hooked_averages(steps: int, unregistered: str = "") -> Task:
    """Build a task whose optimizer hooks update two averages: one in a closure and one behind `partial`."""
    task = make_plain_task(steps=steps)
    averages = {name: AveragedModel(task.model) for name in ("closure", "partial")}

    def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD(parameters, lr=0.1)
        optimizer.register_step_post_hook(lambda *_: averages["closure"].update_parameters(task.model))
        optimizer.register_step_post_hook(
            partial(lambda update, *_: update(task.model), averages["partial"].update_parameters)
        )
        return optimizer

    extra_state = {name: average for name, average in averages.items() if name != unregistered}
    return replace(task, optimizer=make_optimizer, extra_state=extra_state)


class Adversaries(nn.Module):
    """A generator and a discriminator."""

    def __init__(self) -> None:
        super().__init__()
        self.generator, self.discriminator = nn.Linear(4, 8), nn.Linear(8, 1)

    @override
    def forward(self, real: Tensor) -> tuple[Tensor, Tensor]:
        return self.discriminator(real), self.discriminator(self.generator(torch.randn(len(real), 4)))


def build_gan() -> Task:
    """Build a task with two optimizers that would each need their own loss."""
    model = Adversaries()
    return make_plain_task(
        model=model,
        loss=lambda scores, _: ((softplus(-scores[0]) + softplus(scores[1])).mean(), softplus(-scores[1]).mean()),
        optimizer=lambda _: tuple(torch.optim.Adam(part.parameters()) for part in model.children()),
    )
