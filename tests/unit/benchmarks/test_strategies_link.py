"""The slow link's bare arm trains what ours trains: only then do seconds beside each other say something."""

from __future__ import annotations

from itertools import islice

import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")

import torch
from benchmarks.strategies.digits import perceptron
from benchmarks.strategies.link import alike

from disttrain_runtime.trainer.sampler import SampleOrder

pytestmark = pytest.mark.torch


def test_bare_ddp_sees_the_batches_of_our_order_in_equal_parts() -> None:
    task = perceptron(1)
    order = SampleOrder(seed=2, samples=len(task.train_data), batch_size=task.batch_size)
    steps = order.steps_per_epoch + 1
    parts = [list(islice(alike(task, 2, rank, 4), steps)) for rank in range(4)]
    for step, shares in enumerate(zip(*parts, strict=True)):
        assert {len(targets) for _, targets in shares} == {task.batch_size // 4}
        expected = task.train_data.labels[list(order.global_batch(step))]
        assert torch.equal(torch.cat([targets for _, targets in shares]), expected)
