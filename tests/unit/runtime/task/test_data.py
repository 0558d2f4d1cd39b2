"""Tests loading the batches of a task."""

from __future__ import annotations

from collections import namedtuple
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from torch import nn
from torch.utils.data import TensorDataset, default_collate

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import to_device, training_batches
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")


class Noisy:
    """A dataset with random augmentation."""

    def __len__(self) -> int:
        return 10

    def __getitem__(self, index: int) -> tuple[Any, int]:
        return torch.randn(3), index


def make_task(**changes: Any) -> Task:
    task: dict[str, Any] = {
        "model": nn.Linear(3, 1), "train_data": Noisy(), "loss": nn.functional.mse_loss,
        "optimizer": partial(torch.optim.SGD, lr=0.1),
        "batch_size": 4, "steps": 9,
    }  # fmt: skip
    return Task(**(task | changes))


ORDER = SampleOrder(seed=3, samples=10, batch_size=4)


def make_slices(steps: range, rank: int, world: int) -> list[BatchSlice]:
    return [ORDER.batch_slice(step, rank, world) for step in steps]


def test_reloaded_batch_is_identical() -> None:
    original = list(training_batches(make_task(), ORDER, make_slices(range(6), 0, 2), CPU))
    again = list(training_batches(make_task(), ORDER, make_slices(range(4, 6), 0, 2), CPU))
    for a, b in zip(original[4:], again, strict=True):
        assert torch.equal(a.inputs, b.inputs)
        assert tuple(a.targets.tolist()) == a.share.indices == b.share.indices


def test_ranks_draw_different_noise() -> None:
    one, two = (
        next(iter(training_batches(make_task(), ORDER, make_slices(range(2, 3), rank, 3), CPU))) for rank in (0, 2)
    )
    assert two.share.num_samples == 0, "with two samples for three ranks, the third loads padding"
    assert one.share.indices == two.share.indices
    assert not torch.equal(one.inputs, two.inputs)


def test_batch_that_is_no_pair_is_refused() -> None:
    with pytest.raises(TaskError, match=r"must be a dict or a pair \(inputs, targets\), got Tensor"):
        next(
            iter(
                training_batches(
                    make_task(collate=lambda samples: torch.ones(1)), ORDER, make_slices(range(1), 0, 1), CPU
                )
            )
        )


def test_nested_tensors_move_to_device() -> None:
    pair = namedtuple("pair", "left right")
    value = {"a": [torch.ones(1), (torch.ones(2), "text")], "b": pair(torch.ones(3), None)}
    moved = to_device(value, torch.device("meta"))
    assert moved["a"][0].device.type == moved["a"][1][0].device.type == moved["b"].left.device.type == "meta"
    assert (moved["a"][1][1], moved["b"].right, type(moved["b"])) == ("text", None, pair)


def test_weights_are_summed_per_sample_and_padding_has_none() -> None:
    """`weight` may return one value per token."""
    order = SampleOrder(seed=0, samples=2, batch_size=2)
    task = make_task(train_data=[(0, torch.tensor([4, 9, 9])), (1, torch.tensor([4, 4, 9]))], weight=lambda t: t != 9)
    real, padding = training_batches(task, order, [BatchSlice(0, 0, (0, 1), 2, 2), BatchSlice(0, 2, (1,), 0, 2)], CPU)
    assert real.weights is not None and real.weights.tolist() == [1, 2] and real.loss_weight == 3
    assert padding.loss_weight == 0 and padding.empty


def test_negative_weight_is_refused() -> None:
    task = make_task(weight=lambda targets: torch.tensor([1.0, -1.0]))
    with pytest.raises(TaskError, match="weight must return finite numbers of at least 0"):
        next(training_batches(task, SampleOrder(seed=0, samples=10, batch_size=2), make_slices(range(1), 0, 1), CPU))


class Unreachable(Noisy):
    """A dataset whose storage is unreachable."""

    def __getitem__(self, index: int) -> tuple[Any, int]:
        raise ConnectionResetError("the store has hung up")


def test_dataset_connection_error_is_not_a_dead_loader() -> None:
    batches = training_batches(
        make_task(train_data=Unreachable(), num_loader_workers=1), ORDER, make_slices(range(1), 0, 1), CPU
    )
    with pytest.raises(ConnectionResetError, match="the store has hung up"):
        next(batches)


class Exhausted(Noisy):
    """An exhausted stream that poses as a map-style dataset."""

    @override
    def __getitem__(self, index: int) -> tuple[Any, int]:
        raise StopIteration


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_stop_iteration_does_not_end_training(workers: int) -> None:
    task = make_task(train_data=Exhausted(), num_loader_workers=workers)
    with pytest.raises(RuntimeError, match="raised StopIteration, like an exhausted stream"):
        list(training_batches(task, ORDER, make_slices(range(2), 0, 1), CPU))


def test_tensor_dataset_fast_path_matches_collate() -> None:
    images = torch.randn(10, 3, 2, 2).to(memory_format=torch.channels_last)
    data = TensorDataset(images, torch.arange(10))
    for batch in training_batches(make_task(train_data=data), ORDER, make_slices(range(3), 1, 3), CPU):
        inputs, targets = default_collate([data[i] for i in batch.share.indices])
        assert torch.equal(batch.inputs, inputs) and torch.equal(batch.targets, targets)
        assert batch.inputs.stride() == inputs.stride()


def test_getitems_is_called_once_per_batch() -> None:
    requests = []

    class Table(Noisy):
        def __getitems__(self, indices: list[int]) -> list[tuple[Any, int]]:
            requests.append(tuple(indices))
            return [self[i] for i in indices]

    (batch,) = training_batches(make_task(train_data=Table()), ORDER, make_slices(range(1), 0, 1), CPU)
    assert requests == [batch.share.indices] == [tuple(batch.targets.tolist())]
