"""A small task for the local SGD methods, and a single-process simulation of its replicas."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from disttrain_runtime.task import Loss, Task
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import SampleOrder
from support.tasks.basic import Points, StepHook, wait_at_gate

OPTIMIZERS: dict[str, Callable[..., torch.optim.Optimizer]] = {
    "sgd": partial(torch.optim.SGD, lr=0.1),
    "momentum": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "adamw": partial(torch.optim.AdamW, lr=0.01),
}


def build(
    steps: int = 22,
    samples: int = 50,
    batch_size: int = 16,
    optimizer: str = "adamw",
    norm: bool = False,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build an MLP on fixed points. With the defaults, the last batch of an epoch has 2 samples."""
    loss: Loss = nn.functional.cross_entropy
    if gate_dir is not None:
        loss = StepHook(loss, rank, trigger_steps, partial(wait_at_gate, gate_dir))
    return Task(
        model=nn.Sequential(
            nn.Linear(12, 24),
            *([nn.BatchNorm1d(24)] if norm else []),
            nn.Tanh(),
            nn.Linear(24, 8),
            nn.Tanh(),
            nn.Linear(8, 2),
        ),
        train_data=Points(samples, 0.0),
        eval_data=Points(41, 0.0),
        loss=loss,
        metrics={"accuracy": lambda outputs, targets: outputs.argmax(1) == targets},
        optimizer=OPTIMIZERS[optimizer],
        schedule=lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=steps),
        batch_size=batch_size,
        steps=steps,
    )


class SimulatedReplicas:
    """Trains the replicas one after another in one process, so that a test can apply a method's formula to them."""

    def __init__(self, world: int, **arguments: object) -> None:
        reseed(0, RngStream.BUILD, 0, 0)
        self.task = build(**arguments)  # type: ignore[arg-type]
        self.order = SampleOrder(seed=0, samples=len(self.task.train_data), batch_size=self.task.batch_size)
        self.world = world
        self.models = [copy.deepcopy(self.task.model) for _ in range(world)]
        self.optimizers = [self.task.optimizer(m.parameters()) for m in self.models]
        assert self.task.schedule is not None
        self.schedules = [self.task.schedule(o) for o in self.optimizers]
        self.counts = np.zeros((world, 2))
        """For each rank, its own and the global number of samples since the counts were last reset."""

    def step(self, number: int) -> None:
        """Take one local step on every replica. A replica without samples has a zero gradient."""
        for rank, (model, optimizer) in enumerate(zip(self.models, self.optimizers, strict=True)):
            share = self.order.batch_slice(number, rank, self.world)
            inputs, targets = zip(*(self.task.train_data[i] for i in share.indices), strict=True)
            optimizer.zero_grad()
            loss = self.task.loss(model(torch.stack(inputs)), torch.stack(targets))
            (loss * (1.0 if share.num_samples else 0.0)).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            self.schedules[rank].step()
            self.counts[rank] += share.num_samples, share.global_batch_size

    def parameters(self, rank: int) -> Tensor:
        """Return a replica's parameters as one vector."""
        return nn.utils.parameters_to_vector(self.models[rank].parameters()).detach().double()

    def put(self, rank: int, values: Tensor) -> None:
        """Set a replica's parameters from one vector."""
        nn.utils.vector_to_parameters(values.float(), self.models[rank].parameters())


def build_with_slow_ring(**arguments: Any) -> Task:
    """Build the task, and make the asynchronous ring deterministic by delaying each round until it is awaited."""
    from disttrain_runtime.distributed.buckets import WeightedSum

    WeightedSum.is_done = lambda self: False  # type: ignore[method-assign]
    return build(**arguments)


def build_with_gate_per_rank(gate_steps: list[int], **arguments: Any) -> Task:
    """Build the task, and make each rank wait at a gate in its own step."""
    rank = int(os.environ["RANK"])
    return build(rank=rank, trigger_steps=[gate_steps[rank]], **arguments)
