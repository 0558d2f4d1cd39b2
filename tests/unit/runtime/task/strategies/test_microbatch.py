"""Splitting of a batch into microbatches."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.sampler import BatchSlice
from disttrain_runtime.task.strategies.microbatch import slice_samples, split_batch

pytestmark = pytest.mark.torch

Pair = namedtuple("Pair", "a b")


def make_batch(samples: int) -> Batch:
    values = torch.arange(samples)
    return Batch(BatchSlice(0, 0, tuple(range(samples)), samples, samples), values, {"label": values * 10})


@pytest.mark.parametrize(("samples", "count"), [(8, 2), (7, 3), (2, 5), (1, 4), (6, 1)])
def test_microbatches_cover_each_sample_once(samples: int, count: int) -> None:
    microbatches = list(split_batch(make_batch(samples), count))
    assert torch.cat([p.inputs for p in microbatches]).tolist() == list(range(samples))
    assert torch.cat([p.targets["label"] for p in microbatches]).tolist() == [10 * i for i in range(samples)]
    assert sum(p.loss_fraction for p in microbatches) == pytest.approx(1.0)
    assert [p.is_last for p in microbatches] == [False] * (min(count, samples) - 1) + [True]


def test_loss_fractions_follow_task_weights() -> None:
    """The weights are token counts, and the second microbatch has no tokens."""
    tokens = torch.tensor([1.0, 2.0, 0.0, 0.0, 5.0])
    microbatches = list(split_batch(replace(make_batch(5), weights=tokens), 3))
    assert [(p.loss_fraction, p.empty) for p in microbatches] == [(3 / 8, False), (0.0, True), (5 / 8, False)]
    (single,) = split_batch(replace(make_batch(5), weights=0 * tokens), 1)
    assert single.empty


def test_slices_nested_values() -> None:
    rows = torch.arange(4)
    value = Pair(rows, [rows, {"x": rows}, ["p", "q", "r", "s"], 7])
    sliced = slice_samples(value, 1, 3, 4)
    assert isinstance(sliced, Pair) and sliced.a.tolist() == [1, 2]
    assert sliced.b[1]["x"].tolist() == [1, 2] and sliced.b[2] == ["q", "r"] and sliced.b[3] == 7


def test_rejects_tensor_without_sample_dimension() -> None:
    with pytest.raises(TaskError, match=r"batch of 4 samples contains a tensor of shape \(3, 4\)"):
        slice_samples(torch.zeros(3, 4), 0, 2, 4)
