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
from support.tasks.basic import At, Points


def hold_the_interpreter(step: int) -> None:
    """Deadlock in C while holding the GIL, so that no Python thread runs."""
    c, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(64)
    c.pthread_mutex_lock(mutex)
    c.pthread_mutex_lock(mutex)


def loop_for_ever(step: int) -> None:
    while True:
        pass


def sleep_for_ever(step: int) -> None:
    time.sleep(1000)


def exit_immediately(step: int) -> None:
    """Exit with code 0, without any report."""
    os._exit(0)


def raise_system_exit(step: int) -> None:
    sys.exit(0)


class LoopsBackward(torch.autograd.Function):
    """Spins forever in the backward pass."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        loop_for_ever(0)


class HoldsBackward(torch.autograd.Function):
    """Blocks forever in the backward pass, holding the GIL."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        hold_the_interpreter(0)


class ReceivesBackward(torch.autograd.Function):
    """Waits for a message that no rank sends, while the others wait for its gradients."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        dist.recv(torch.zeros(1), src=0)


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
        self.loss, self.now = loss, False
        self.at = At(loss, rank, [step], self._spoil)

    def _spoil(self, step: int) -> None:
        self.now = True

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        loss = self.at(outputs, targets)
        return loss * math.nan if self.now and torch.is_grad_enabled() else loss


class FaultyBackward:
    """Wraps a loss to apply a faulty backward function on one rank in one step."""

    def __init__(self, loss: Loss, rank: int, step: int, kind: type[torch.autograd.Function]) -> None:
        self.now, self.kind = False, kind
        self.at = At(loss, rank, [step], self._begin)

    def _begin(self, step: int) -> None:
        self.now = True

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        loss = self.at(outputs, targets)
        if not self.now:
            return loss
        self.now = False
        spoiled: Tensor = self.kind.apply(loss)
        return spoiled


def flip_a_bit(model: nn.Module, step: int) -> None:
    """Flip the lowest mantissa bit of one weight."""
    with torch.no_grad():
        next(model.parameters()).view(-1)[:1].view(torch.int32).bitwise_xor_(1)


class Late(Points):
    """Data of which one sample takes three seconds to load on one rank."""

    def __init__(self, count: int, rank: int, at: int) -> None:
        super().__init__(count, 0.1)
        self.rank, self.left = str(rank), at

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        self.left -= 1
        if not self.left and os.environ.get("RANK") == self.rank:
            time.sleep(3)
        return super().__getitem__(index)


ACTIONS: dict[str, Callable[[int], None]] = {
    "holds": hold_the_interpreter,
    "loops": loop_for_ever,
    "sleeps": sleep_for_ever,
    "leaves": exit_immediately,
    "exits": raise_system_exit,
}

GRADIENTS: dict[str, type[torch.autograd.Function]] = {
    "backward": LoopsBackward,
    "deaf": HoldsBackward,
    "asks": ReceivesBackward,
    "poison": NanGradient,
}


def build(
    fault: str = "", rank: int = 1, at: int = 30, steps: int = 2000, pause: float = 0.0, loaders: int = 0
) -> Task:
    """Build the task. `fault` is a key of ACTIONS or GRADIENTS, or one of `nan`, `flip` and `late`."""
    model = nn.Sequential(nn.Linear(12, 48), nn.ReLU(), nn.Linear(48, 2))
    loss: Loss = nn.functional.cross_entropy
    if fault in ACTIONS:
        loss = At(loss, rank, [at], ACTIONS[fault])
    elif fault == "nan":
        loss = NanLoss(loss, rank, at)
    elif fault in GRADIENTS:
        loss = FaultyBackward(loss, rank, at, GRADIENTS[fault])
    elif fault == "flip":
        loss = At(loss, rank, [at], partial(flip_a_bit, model))
    if pause:
        loss = Paced(loss, pause)
    return Task(
        model=model,
        train_data=Late(60, rank, 15 * at) if fault == "late" else Points(60, 0.1),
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
