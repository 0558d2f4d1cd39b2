"""Flattening nested state into JSON and tensors."""

from __future__ import annotations

import math
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.optim.lr_scheduler import LinearLR, MultiStepLR, SequentialLR

from disttrain_runtime.errors import TaskError
from disttrain_runtime.serialization.structure import flatten_state, unflatten_state

pytestmark = pytest.mark.torch

leaves = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=5)
trees = st.recursive(
    leaves,
    lambda inner: st.lists(inner, max_size=3) | st.lists(inner, max_size=3).map(tuple)
    | st.dictionaries(st.text(max_size=3) | st.integers(), inner, max_size=3),
    max_leaves=12,
)  # fmt: skip


def round_trip(state: dict[str, Any]) -> dict[str, Any]:
    structure, tensors = flatten_state(state)
    return unflatten_state(structure, tensors)


@given(trees)
def test_values_keep_their_types(tree: Any) -> None:
    state = {"top": {"it": tree}}
    back = round_trip(state)
    assert back == state
    assert repr(back) == repr(state), "1, 1.0 and True are equal, but not the same"


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_non_finite_floats_round_trip(value: float) -> None:
    back = round_trip({"schedule": {"best": value}})["schedule"]["best"]
    assert str(back) == str(value)


@pytest.mark.parametrize(
    "optimizer", [torch.optim.AdamW, torch.optim.SGD, torch.optim.Adagrad, torch.optim.LBFGS, torch.optim.RMSprop]
)
def test_optimizer_state_round_trips(optimizer: Any) -> None:
    model = torch.nn.Linear(3, 2)
    opt = optimizer(model.parameters(), lr=0.1)

    def closure() -> Any:
        opt.zero_grad()
        loss = model(torch.ones(1, 3)).square().sum()
        loss.backward()
        return loss

    opt.step(closure)
    state = opt.state_dict()
    fresh = optimizer(model.parameters(), lr=0.5)
    fresh.load_state_dict(round_trip({"optimizer": state})["optimizer"])
    assert str(fresh.state_dict()) == str(state)


def test_colliding_paths_get_distinct_names() -> None:
    state = {"model": {"a.b": torch.ones(1), "a": {"b": torch.zeros(1)}}}
    back = round_trip(state)
    assert (back["model"]["a.b"].item(), back["model"]["a"]["b"].item()) == (1.0, 0.0)


def test_model_tensors_keep_their_names() -> None:
    """Other tools can then load `model.safetensors` directly."""
    _, tensors = flatten_state({"model": dict(torch.nn.Sequential(torch.nn.Linear(1, 1)).state_dict())})
    assert set(tensors["model"]) == {"0.weight", "0.bias"}


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"optimizer": {"f": print}}, "optimizer.f cannot be saved: it is a builtins.builtin_function_or_method"),
        ({"optimizer": {"s": {1, 2}}}, "optimizer.s cannot be saved: it is a builtins.set"),
        ({"optimizer": {("a",): 1}}, "a key of type tuple"),
        ({"optimizer": [b"x"]}, "optimizer.0 cannot be saved: it is a builtins.bytes"),
    ],
)
def test_unsupported_value_is_refused(state: dict[str, Any], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        flatten_state(state)


@pytest.mark.parametrize(
    "structure",
    [
        b"",
        b"[]",
        b"nonsense",
        b'{"a": {"tensor": "missing"}}',
        b'{"a": {"exec": "rm"}}',
        b'{"a": {}}',
        b'{"a": {"list": 5}}',
        b'{"a": {"dict": [[1]]}}',
        b'{"a": {"dict": [[{}, 1]]}}',
        b'{"a": {"float": "x"}}',
        b'{"a": [1]}',
        b'{"a": {"tensor": [1]}}',
        b'{"a": ' + b'{"list": [' * 5000 + b"]}" * 5000 + b"}",
        b'{"a": ' + b'{"list": [' * 200 + b"]}" * 200 + b"}",
    ],
)
def test_malicious_structure_raises_value_error(structure: bytes) -> None:
    with pytest.raises(ValueError):
        unflatten_state(structure, {})


def test_multi_step_scheduler_round_trips() -> None:
    """MultiStepLR stores its milestones in a Counter and calls methods that a dict lacks."""

    def schedule() -> SequentialLR:
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
        return SequentialLR(optimizer, [LinearLR(optimizer), MultiStepLR(optimizer, [3])], milestones=[2])

    first, second = schedule(), schedule()
    first.step()
    second.load_state_dict(round_trip({"schedule": first.state_dict()})["schedule"])
    for _ in range(6):
        first.step()
        second.step()
    assert second.state_dict() == first.state_dict()
