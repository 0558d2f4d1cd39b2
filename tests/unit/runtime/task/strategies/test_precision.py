"""Loss scaling."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.task.strategies.precision import SCALER_KEY, Precision

pytestmark = pytest.mark.torch


def test_update_scale_matches_grad_scaler() -> None:
    """The run has one overflow, followed by the 2,000 steps after which the scale grows again."""
    manual, reference = (Precision("fp16", torch.device("cpu")) for _ in range(2))
    weight = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], lr=0.0)
    for step in range(2003):
        factor = float("inf") if step == 1 else 1.0
        optimizer.zero_grad()
        reference.scale_loss(weight.sum() * factor).backward()
        gradient = weight.grad.clone()  # type: ignore[union-attr]
        reference.step_optimizer(optimizer, None, [weight])
        manual.update_scale(overflowed=not manual.unscale_gradients([gradient]))
        assert manual.scale == reference.scale, step
    assert manual.state_dict()[SCALER_KEY] == reference.state_dict()[SCALER_KEY]
    assert manual.scale == 2.0**16


def test_overflow_skips_step_and_scale_is_saved() -> None:
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer, precision = torch.optim.SGD([weight], lr=0.1), Precision("fp16", torch.device("cpu"))
    torch.autograd.backward(precision.scale_loss((weight * torch.tensor([1.0, float("inf")])).sum()))
    precision.step_optimizer(optimizer, None, [weight])
    assert weight.tolist() == [1.0, 1.0]
    restored = Precision("fp16", torch.device("cpu"))
    assert precision.scale < restored.scale
    restored.load_state_dict(precision.state_dict())
    assert restored.scale == precision.scale
    optimizer.zero_grad()
    torch.autograd.backward(restored.scale_loss(weight.sum()))
    restored.step_optimizer(optimizer, None, [weight])
    assert weight.tolist() == pytest.approx([0.9, 0.9])
