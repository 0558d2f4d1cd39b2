"""Tasks in which one rank silently hangs, exits or computes wrong values at one step."""

from __future__ import annotations

import ctypes
import math
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from disttrain_runtime.task import Loss, Task
from support.tasks.basic import Points, StepHook


def deadlock_with_gil(step: int) -> None:
    """Deadlock in C while holding the GIL, so that no Python thread runs."""
    c, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(64)
    c.pthread_mutex_lock(mutex)
    c.pthread_mutex_lock(mutex)


def loop_forever(step: int) -> None:
    while True:
        pass


def sleep_forever(step: int) -> None:
    time.sleep(1000)


def exit_immediately(step: int) -> None:
    """Exit with code 0, without any report."""
    os._exit(0)


def raise_system_exit(step: int) -> None:
    sys.exit(0)


class DeadlockingBackward(torch.autograd.Function):
    """Blocks forever in the backward pass, holding the GIL."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        deadlock_with_gil(0)


class ReceivingBackward(torch.autograd.Function):
    """Waits for a message that no rank sends, while the others wait for its gradients."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        dist.recv(torch.zeros(1), src=0)


class BlockedBackward(ReceivingBackward):
    """Waits like `ReceivingBackward`, but without a frame in its stack that shows a wait for another rank."""

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        dist.irecv(torch.zeros(1), src=0).wait()


class NanGradient(torch.autograd.Function):
    """Passes its input through, but returns a NaN gradient."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        return gradients[0] * math.nan


class NanLoss:
    """Wraps a loss to make it NaN on one rank from one step on."""

    def __init__(self, loss: Loss, rank: int, step: int) -> None:
        self.loss, self.is_active = loss, False
        self.hook = StepHook(loss, rank, [step], self._activate)

    def _activate(self, step: int) -> None:
        self.is_active = True

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        loss = self.hook(outputs, targets)
        return loss * math.nan if self.is_active and torch.is_grad_enabled() else loss


class FaultyBackward:
    """Wraps a loss to apply a faulty backward function on one rank in one step."""

    def __init__(self, loss: Loss, rank: int, step: int, kind: type[torch.autograd.Function]) -> None:
        self.is_active, self.kind = False, kind
        self.hook = StepHook(loss, rank, [step], self._activate)

    def _activate(self, step: int) -> None:
        self.is_active = True

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        loss = self.hook(outputs, targets)
        if not self.is_active:
            return loss
        self.is_active = False
        faulty_loss: Tensor = self.kind.apply(loss)
        return faulty_loss


def flip_a_bit(model: nn.Module, step: int) -> None:
    """Flip the lowest mantissa bit of one weight."""
    with torch.no_grad():
        next(model.parameters()).view(-1)[:1].view(torch.int32).bitwise_xor_(1)


class SlowPoints(Points):
    """Data of which one sample takes three seconds to load on one rank."""

    def __init__(self, count: int, rank: int, slow_access: int) -> None:
        super().__init__(count, 0.1)
        self.rank, self.remaining = str(rank), slow_access

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        self.remaining -= 1
        if not self.remaining and os.environ.get("RANK") == self.rank:
            time.sleep(3)
        return super().__getitem__(index)


ACTIONS: dict[str, Callable[[int], None]] = {
    "deadlock": deadlock_with_gil,
    "spin": loop_forever,
    "sleep": sleep_forever,
    "os_exit": exit_immediately,
    "sys_exit": raise_system_exit,
}

GRADIENTS: dict[str, type[torch.autograd.Function]] = {
    "backward_blocked": BlockedBackward,
    "backward_deadlock": DeadlockingBackward,
    "backward_recv": ReceivingBackward,
    "nan_gradient": NanGradient,
}


def build(
    fault: str = "", rank: int = 1, trigger_step: int = 30, steps: int = 2000, pause: float = 0.0, loaders: int = 0
) -> Task:
    """Build the task. `fault` is a key of ACTIONS or GRADIENTS, or one of `nan`, `flip` and `late`."""
    model = nn.Sequential(nn.Linear(12, 48), nn.ReLU(), nn.Linear(48, 2))
    loss: Loss = nn.functional.cross_entropy
    if fault in ACTIONS:
        loss = StepHook(loss, rank, [trigger_step], ACTIONS[fault])
    elif fault == "nan":
        loss = NanLoss(loss, rank, trigger_step)
    elif fault in GRADIENTS:
        loss = FaultyBackward(loss, rank, trigger_step, GRADIENTS[fault])
    elif fault == "flip":
        loss = StepHook(loss, rank, [trigger_step], partial(flip_a_bit, model))
    if pause:
        loss = Paced(loss, pause)
    return Task(
        model=model,
        train_data=SlowPoints(60, rank, 15 * trigger_step) if fault == "late" else Points(60, 0.1),
        loss=loss,
        optimizer=partial(torch.optim.AdamW, lr=0.01),
        batch_size=16,
        steps=steps,
        num_loader_workers=loaders,
    )


class Paced:
    """Wraps a loss to give each step a minimum duration."""

    def __init__(self, loss: Loss, seconds: float) -> None:
        self.loss, self.seconds = loss, seconds

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        time.sleep(self.seconds)
        return self.loss(outputs, targets)
