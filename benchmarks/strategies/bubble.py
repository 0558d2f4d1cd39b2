"""Measure the idle time of pipeline schedules with layers that only sleep, so that core count does not matter.

Each layer takes `PASS_SECONDS` for each of its forward, input-gradient and weight-gradient passes, as the schedules'
formulas assume. A rank counts as busy while one of its layers sleeps.
"""

from __future__ import annotations

import statistics
import time
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import TensorDataset
from typing_extensions import override

from benchmarks.strategies import formulas
from benchmarks.strategies.launcher import run_on_ranks
from benchmarks.strategies.loop import InstrumentedLoop, StopTraining
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.task import Task

PASS_SECONDS = 0.150
"""Long compared with the schedule's own computation and communication."""
STAGES = 4
MICROBATCHES = 8
STEPS = 2
CHUNKS = {"gpipe": 1, "1f1b": 1, "interleaved1f1b": 2, "zeroBubble": 2}
"""Virtual stages per rank."""
_busy = 0.0


def _work() -> None:
    global _busy
    start = time.perf_counter()
    time.sleep(PASS_SECONDS)
    _busy += time.perf_counter() - start


class _SleepOnInput(torch.autograd.Function):
    """Sleeps in the forward pass and in the input-gradient pass."""

    @staticmethod
    @override
    def forward(ctx: Any, value: Tensor) -> Tensor:
        _work()
        return value.clone()

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        _work()
        return gradients[0]


class _SleepOnWeight(torch.autograd.Function):
    """Sleeps in the weight-gradient pass."""

    @staticmethod
    @override
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        _work()
        return gradients[0]


class SleepingLayer(nn.Module):
    """A layer that takes time but computes almost nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(4))

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        result: Tensor = _SleepOnInput.apply(inputs + _SleepOnWeight.apply(self.weight))
        return result


def build_task(layers: int) -> Task:
    """Build a task with this many sleeping layers."""
    return Task(
        model=nn.Sequential(*(SleepingLayer() for _ in range(layers))),
        train_data=TensorDataset(torch.zeros(64, 4), torch.zeros(64, dtype=torch.int64)),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.1),
        batch_size=2 * MICROBATCHES,
        steps=10**6,
    )


def measure(quick: bool) -> list[dict[str, Any]]:
    """Return the measured and the predicted idle fraction of every schedule."""
    result = []
    for schedule, chunks in CHUNKS.items():
        idle_fractions = run_on_ranks(STAGES, measure_idle_fraction, schedule, 1 if quick else STEPS)
        predict = formulas.bubble_v if schedule == "zeroBubble" else partial(formulas.bubble, chunks=chunks)
        formula = predict(STAGES, MICROBATCHES)
        result.append({
            "schedule": schedule, "stages": STAGES, "microbatches": MICROBATCHES, "formula": formula,
            "measured": statistics.fmean(idle_fractions),
        })  # fmt: skip
    return result


def measure_idle_fraction(schedule: str, steps: int) -> float:
    """Return the median fraction of a step that this rank is idle, excluding the first step."""
    layers = CHUNKS[schedule] * STAGES
    split = tuple(str(number) for number in range(1, layers))
    parallelism = Parallelism(stages=STAGES, schedule=schedule, microbatches=MICROBATCHES, split=split)
    loop = InstrumentedLoop(partial(build_task, layers), StrategyConfig(parallelism=parallelism))
    loop.join()
    idle: list[float] = []
    step_start = 0.0

    def before_step(step: int) -> None:
        nonlocal step_start
        global _busy
        dist.barrier()
        if step > 1:
            idle.append(1 - _busy / (time.perf_counter() - step_start))
        if step > steps:
            raise StopTraining
        step_start = time.perf_counter()
        _busy = 0.0

    loop.run(before_step)
    return statistics.median(idle)
