"""Batches for a rank."""

from __future__ import annotations

from collections import namedtuple
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.utils.data import TensorDataset, default_collate
from typing_extensions import override

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import to_device, training_batches
from disttrain_runtime.trainer.sampler import BatchSlice, SampleOrder

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")


class Noisy:
    """Samples with noise of their own."""

    def __len__(self) -> int:
        return 10

    def __getitem__(self, index: int) -> tuple[Any, int]:
        return torch.randn(3), index


def task(**changes: Any) -> Task:
    given: dict[str, Any] = {
        "model": nn.Linear(3, 1), "train_data": Noisy(), "loss": nn.functional.mse_loss, "optimizer": partial(torch.optim.SGD, lr=0.1),
        "batch_size": 4, "steps": 9,
    }  # fmt: skip
    return Task(**(given | changes))


ORDER = SampleOrder(seed=3, samples=10, batch_size=4)


def shares(steps: range, rank: int, world: int) -> list[BatchSlice]:
    return [ORDER.batch_slice(step, rank, world) for step in steps]


def test_a_step_fetched_again_is_the_same_to_the_last_bit() -> None:
    whole = list(training_batches(task(), ORDER, shares(range(6), 0, 2), CPU))
    again = list(training_batches(task(), ORDER, shares(range(4, 6), 0, 2), CPU))
    for a, b in zip(whole[4:], again, strict=True):
        assert torch.equal(a.inputs, b.inputs)
        assert tuple(a.targets.tolist()) == a.share.indices == b.share.indices


def test_ranks_draw_different_noise_for_the_same_sample() -> None:
    one, two = (next(iter(training_batches(task(), ORDER, shares(range(2, 3), rank, 3), CPU))) for rank in (0, 2))
    assert two.share.num_samples == 0, "two samples for three ranks: the third fetches a stand-in"
    assert one.share.indices == two.share.indices
    assert not torch.equal(one.inputs, two.inputs)


def test_a_collate_function_that_gives_no_pair_is_named() -> None:
    with pytest.raises(TaskError, match=r"must be a pair \(inputs, targets\), got dict"):
        next(iter(training_batches(task(collate=lambda samples: {"x": 1}), ORDER, shares(range(1), 0, 1), CPU)))


def test_tensors_are_moved_however_they_are_nested() -> None:
    pair = namedtuple("pair", "left right")
    value = {"a": [torch.ones(1), (torch.ones(2), "text")], "b": pair(torch.ones(3), None)}
    moved = to_device(value, torch.device("meta"))
    assert moved["a"][0].device.type == moved["a"][1][0].device.type == moved["b"].left.device.type == "meta"
    assert (moved["a"][1][1], moved["b"].right, type(moved["b"])) == ("text", None, pair)


def test_what_a_task_counts_is_counted_by_sample_and_a_stand_in_counts_nothing() -> None:
    """`weight` may say it of each token."""
    order = SampleOrder(seed=0, samples=2, batch_size=2)
    given = task(train_data=[(0, torch.tensor([4, 9, 9])), (1, torch.tensor([4, 4, 9]))], weight=lambda t: t != 9)
    own, stand_in = training_batches(given, order, [BatchSlice(0, 0, (0, 1), 2, 2), BatchSlice(0, 2, (1,), 0, 2)], CPU)
    assert own.weights is not None and own.weights.tolist() == [1, 2] and own.loss_weight == 3
    assert stand_in.loss_weight == 0 and stand_in.empty


def test_what_is_no_weight_is_named() -> None:
    given = task(weight=lambda targets: torch.tensor([1.0, -1.0]))
    with pytest.raises(TaskError, match="weight must return finite numbers of at least 0"):
        next(training_batches(given, SampleOrder(seed=0, samples=10, batch_size=2), shares(range(1), 0, 1), CPU))


class Away(Noisy):
    """Its store does not answer."""

    def __getitem__(self, index: int) -> tuple[Any, int]:
        raise ConnectionResetError("the store has hung up")


def test_what_a_data_set_meets_in_a_loader_is_not_taken_for_the_loaders_death() -> None:
    batches = training_batches(task(train_data=Away(), num_loader_workers=1), ORDER, shares(range(1), 0, 1), CPU)
    with pytest.raises(ConnectionResetError, match="the store has hung up"):
        next(batches)


class UsedUp(Noisy):
    """A stream behind a face of numbered samples."""

    @override
    def __getitem__(self, index: int) -> tuple[Any, int]:
        raise StopIteration


@pytest.mark.more
@pytest.mark.parametrize("workers", [0, 1])
def test_a_stream_that_is_used_up_does_not_look_like_the_end_of_training(workers: int) -> None:
    given = task(train_data=UsedUp(), num_loader_workers=workers)
    with pytest.raises(RuntimeError, match="raised StopIteration, like an exhausted stream"):
        list(training_batches(given, ORDER, shares(range(2), 0, 1), CPU))


def test_rows_of_tensors_are_what_collating_them_one_by_one_gives() -> None:
    images = torch.randn(10, 3, 2, 2).to(memory_format=torch.channels_last)
    data = TensorDataset(images, torch.arange(10))
    for batch in training_batches(task(train_data=data), ORDER, shares(range(3), 1, 3), CPU):
        inputs, targets = default_collate([data[i] for i in batch.share.indices])
        assert torch.equal(batch.inputs, inputs) and torch.equal(batch.targets, targets)
        assert batch.inputs.stride() == inputs.stride()


def test_a_data_set_that_can_give_many_samples_at_once_is_asked_once() -> None:
    asked = []

    class Table(Noisy):
        def __getitems__(self, indices: list[int]) -> list[tuple[Any, int]]:
            asked.append(tuple(indices))
            return [self[i] for i in indices]

    (batch,) = training_batches(task(train_data=Table()), ORDER, shares(range(1), 0, 1), CPU)
    assert asked == [batch.share.indices] == [tuple(batch.targets.tolist())]
