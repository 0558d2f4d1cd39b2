"""The baseline on the slow link trains on the same batches as disttrain, so their times are comparable."""

from __future__ import annotations

from itertools import islice

import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")

import torch

from benchmarks.strategies.digits import build_mlp_task
from benchmarks.strategies.link import iterate_batches
from disttrain_runtime.task.sampler import SampleOrder

pytestmark = pytest.mark.torch


def test_baseline_uses_the_same_batches_in_equal_slices() -> None:
    task = build_mlp_task(1)
    order = SampleOrder(seed=2, samples=len(task.train_data), batch_size=task.batch_size)
    steps = order.steps_per_epoch + 1
    parts = [list(islice(iterate_batches(task, 2, rank, 4), steps)) for rank in range(4)]
    for step, shares in enumerate(zip(*parts, strict=True)):
        assert {len(targets) for _, targets in shares} == {task.batch_size // 4}
        expected = task.train_data.labels[list(order.global_batch(step))]
        assert torch.equal(torch.cat([targets for _, targets in shares]), expected)
