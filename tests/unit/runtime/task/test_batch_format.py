"""A collated batch reaches the model in the form that its `forward` takes."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task, call_model, get_model_loss
from disttrain_runtime.task.data import load_example_batch
from disttrain_runtime.task.loss import compute_loss
from support.tasks.recipes import make_plain_task

pytestmark = pytest.mark.torch

A, B, LABELS = torch.arange(32.0).view(4, 8).sin(), torch.arange(32.0).view(4, 8).cos(), torch.tensor([0, 3, 1, 2])


class ReturnsLoss(nn.Module):
    """A classifier that also returns its loss, as nanoGPT does."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 4)

    @override
    def forward(self, x: Tensor, labels: Tensor | None = None) -> tuple[Tensor, Tensor | None]:
        logits = self.layer(x)
        return logits, None if labels is None else cross_entropy(logits, labels)


class TakesList(ReturnsLoss):
    """A classifier whose only required argument is a list."""

    @override
    def forward(self, parts: list[Tensor], scale: float = 1.0) -> Tensor:  # type: ignore[override]
        return self.layer(parts[0] + parts[1]) * scale


def compute_task_loss(task: Task) -> Tensor:
    batch = load_example_batch(task, 4, torch.device("cpu"))
    return compute_loss(task, call_model(task.model, batch.inputs), batch.targets)


def make_dicts(**columns: Any) -> list[dict[str, Any]]:
    return [{key: column[row] for key, column in columns.items()} for row in range(4)]


@pytest.mark.parametrize(
    "columns",
    [
        {"input": A, "labels": LABELS},
        {"input": A, "y": LABELS},
        {"image": A, "label": LABELS, "file": "abcd"},
    ],
)
def test_dict_is_divided_into_input_and_target(columns: dict[str, Any]) -> None:
    task = make_plain_task(train_data=make_dicts(**columns))
    assert compute_task_loss(task) == cross_entropy(task.model(A), LABELS)


@pytest.mark.parametrize(
    "data",
    [
        list(zip(zip(A, B, strict=True), LABELS, strict=True)),
        list(zip(A, B, LABELS, strict=True)),
        make_dicts(input2=B, input1=A, target=LABELS),
    ],
)
def test_model_gets_several_inputs(data: list[Any]) -> None:
    task = make_plain_task(model=nn.Bilinear(8, 8, 4), train_data=data)
    assert compute_task_loss(task) == cross_entropy(task.model(A, B), LABELS)


def test_list_argument_is_not_unpacked() -> None:
    task = make_plain_task(model=TakesList(), train_data=list(zip(zip(A, B, strict=True), LABELS, strict=True)))
    assert compute_task_loss(task) == cross_entropy(task.model([A, B]), LABELS)


@pytest.mark.parametrize(
    "data", [list(zip(A, LABELS, strict=True)), make_dicts(x=A, labels=LABELS), make_dicts(x=A, label=LABELS)]
)
def test_model_that_computes_loss_gets_targets(data: list[Any]) -> None:
    task = make_plain_task(model=ReturnsLoss(), train_data=data, loss=get_model_loss)
    assert compute_task_loss(task) == task.model(A, LABELS)[1]


def test_unused_tensor_causes_warning() -> None:
    with pytest.warns(UserWarning, match="Neither the model nor the loss gets the batch's 'mask'"):
        compute_task_loss(make_plain_task(train_data=make_dicts(input=A, mask=B, labels=LABELS)))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (
            {"train_data": make_dicts(a=A, b=B, labels=LABELS)},
            r"keys a, b, labels, but Sequential.forward takes \(input\)",
        ),
        ({"train_data": list(zip(A, B, LABELS, strict=True))}, "2 inputs before its targets"),
        ({"loss": get_model_loss}, "loss is not set, and the model returned no loss"),
    ],
)
def test_batch_that_does_not_fit_is_refused(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        compute_task_loss(make_plain_task(**fields))
