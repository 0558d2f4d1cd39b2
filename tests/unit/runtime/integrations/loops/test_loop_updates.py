"""A loop's gradients count as lost only if an update uses gradients from before the sync point."""

from __future__ import annotations

from collections.abc import Callable

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_runtime.integrations.loops.updates import GradientWatcher, UpdateCounter

pytestmark = pytest.mark.torch


def accumulate(weight: Tensor) -> None:
    weight.sum().backward()


def clear(weight: Tensor) -> None:
    weight.grad = None
    accumulate(weight)


def assign(weight: Tensor) -> None:
    weight.grad = torch.ones(2)


def keep(weight: Tensor) -> None:
    weight.grad.mul_(0.5)  # Clipping does this.


@pytest.mark.parametrize(("compute", "expected"), [(accumulate, True), (keep, True), (clear, False), (assign, False)])
def test_leftover_gradient(compute: Callable[[Tensor], None], expected: bool) -> None:
    weight = torch.ones(2, requires_grad=True)
    optimizer = torch.optim.SGD([weight], lr=0.1)
    updates = UpdateCounter({id(weight)})
    watcher = GradientWatcher(updates)
    accumulate(weight)
    watcher.begin_update(optimizer)
    updates.add_update(optimizer)
    watcher.watch_step([optimizer])
    compute(weight)
    assert watcher.has_leftover(optimizer) is expected
