"""Tests the validation of a `Task` and the helpers for its outputs."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task, call_model, zero_loss
from disttrain_runtime.task.loop.evaluate import _to_float32

pytestmark = pytest.mark.torch

DATA = TensorDataset(torch.zeros(10, 2), torch.zeros(10))
SGD = partial(torch.optim.SGD, lr=0.1)


class EmptyStream(IterableDataset[Any]):
    """An iterable dataset."""

    def __iter__(self) -> Any:
        return iter(())


def make_task(**changes: Any) -> Task:
    defaults: dict[str, Any] = {
        "model": nn.Linear(2, 1), "train_data": DATA, "loss": nn.functional.mse_loss, "optimizer": SGD,
        "batch_size": 4, "epochs": 3,
    }  # fmt: skip
    return Task(**(defaults | changes))


def test_epochs_convert_to_steps_without_dropping_samples() -> None:
    assert make_task().total_steps == 9, "10 samples in batches of 4 are 3 steps an epoch"
    assert make_task(epochs=None, steps=5).total_steps == 5


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": lambda x: x}, "model must be a torch.nn.Module"),
        ({"model": nn.ReLU()}, "nothing to train"),
        ({"train_data": DataLoader(DATA)}, "not a DataLoader"),
        ({"train_data": EmptyStream()}, "Give steps instead of epochs"),
        ({"train_data": iter([1])}, "can be read only once"),
        ({"train_data": lambda: [1]}, r"must take \(index, count\)"),
        ({"train_data": 5}, "or an IterableDataset"),
        ({"eval_data": EmptyStream()}, "For a stream, pass list"),
        ({"train_data": []}, "train_data is empty"),
        ({"eval_data": 5}, "eval_data must be a map-style dataset"),
        ({"metrics": {"accuracy": torch.eq}}, "eval_data is not"),
        ({"metrics": {"evalLoss": torch.eq}, "eval_data": [1]}, "cannot be called evalLoss"),
        ({"steps": 5}, "give either steps or epochs"),
        ({"epochs": None}, "give either steps or epochs"),
        ({"epochs": 0}, "epochs must be a whole number of at least 1"),
        ({"batch_size": 2.5}, "batch_size must be a whole number"),
        ({"batch_size": True}, "batch_size must be a whole number"),
        ({"num_loader_workers": -1}, "num_loader_workers"),
        ({"loss": None}, "loss must be callable"),
        ({"weight": 0.5}, "weight must be callable"),
        ({"optimizer": SGD(nn.Linear(1, 1).parameters())}, "optimizer must be"),
    ],
)
def test_invalid_task_is_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        make_task(**changes)


def test_mapping_inputs_become_keyword_arguments() -> None:
    model = nn.Bilinear(2, 3, 1)
    inputs = {"input1": torch.ones(4, 2), "input2": torch.ones(4, 3)}
    assert torch.equal(call_model(model, inputs), model(**inputs))


def test_zero_loss_handles_nested_outputs() -> None:
    weight = torch.ones(3, requires_grad=True)
    loss = zero_loss({"logits": (weight * torch.inf, weight.sum()), "length": 3, "ids": torch.arange(3)})
    torch.autograd.backward(loss)
    assert loss.item() == 0 and weight.grad is not None
    with pytest.raises(TaskError, match="the model must return tensors"):
        zero_loss(object())


def test_class_weights_define_loss_weight() -> None:
    losses = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 4.0]), ignore_index=-1), nn.NLLLoss(torch.tensor([1.0, 4.0]))
    for loss in losses:
        weight = make_task(loss=loss).weight
        assert weight is not None and weight(torch.tensor([0, 1, 1])).tolist() == [1.0, 4.0, 4.0]
    assert weight(torch.tensor([0, 1], dtype=torch.uint8)).tolist() == [1.0, 4.0], "torch's losses take bytes, too"
    weight = make_task(loss=losses[0]).weight
    assert weight is not None and weight(torch.tensor([[0, -1], [1, 0]])).tolist() == [[1.0, 0.0], [4.0, 1.0]]
    assert weight(torch.rand(3, 2)).tolist() == [1.0, 1.0, 1.0], "of probabilities torch takes the mean over samples"
    assert make_task(loss=nn.CrossEntropyLoss()).weight is None


@dataclass
class ModelOutput:
    """A model output that torch's pytree does not know."""

    logits: Tensor
    words: str = "none"


def test_dataclass_outputs_are_supported() -> None:
    logits = torch.ones(2, 3, requires_grad=True)
    zero_loss(ModelOutput(logits)).backward()
    assert logits.grad is not None and not logits.grad.any()
    widened = _to_float32(ModelOutput(logits.bfloat16()))
    assert widened.logits.dtype is torch.float32 and widened.words == "none"
