"""Tests the loss that is taken from the backward passes of a loop."""

from __future__ import annotations

import math

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.training_calls.loop_common.loss import StepLoss

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("without_opacus")]


@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_scale_and_skipped_updates_are_removed(is_compiled):
    weight = torch.ones((), requires_grad=True)
    optimizer = torch.optim.SGD([weight], 0.0)
    scaler = torch.GradScaler("cpu", init_scale=1000.0, growth_interval=1)
    loss, reported, original = StepLoss(), [], torch.GradScaler.scale
    optimizer.register_step_post_hook(lambda *_: reported.append(loss.pop()))

    def forward(value):
        return scaler.scale(weight * value) / 2

    run = torch.compile(forward, backend="eager") if is_compiled else forward
    with loss.watch_scalers():
        for microbatches in torch.tensor([(1.0, 3.0), (math.inf, 9.0), (4.0, 6.0)]):
            optimizer.zero_grad()
            for value in microbatches:
                scaled = run(value)
                loss.add(scaled)
                scaled.backward()
            scaler.step(optimizer)
            scaler.update()
    assert reported == [2.0, 5.0]
    assert torch.GradScaler.scale is original


def test_losses_of_two_optimizers_add_up():
    loss = StepLoss()
    with loss.watch_scalers():
        for value in (1.0, 2.0):
            loss.add([torch.tensor([value]), torch.ones(3)])
            loss.note_update()
            torch.GradScaler("cpu", enabled=False).update()
    assert (loss.pop(), loss.pop()) == (3.0, None)
