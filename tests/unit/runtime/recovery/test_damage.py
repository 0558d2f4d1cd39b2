"""Tests the check of values, the trace of gradients, and the choice of suspects."""

import math

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.checkpoint import checkpoint

from disttrain_runtime.recovery.damage.suspects import Vote, find_minority, find_nan_origin
from disttrain_runtime.recovery.damage.trace import GradientTrace
from disttrain_runtime.recovery.damage.values import ValueCheck
from disttrain_runtime.serialization.non_finite import ValueClass
from support.cases import slow

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("digests", "shards", "ranks_per_pod", "vote", "suspects"),
    [
        ("aaa", 1, 1, Vote.MAJORITY, []),
        ("baa", 1, 1, Vote.MAJORITY, [0]),
        ("aaabc", 1, 1, Vote.MAJORITY, [3, 4]),
        ("ab", 1, 1, Vote.TIE, [0, 1]),
        ("abc", 1, 1, Vote.SCATTERED, [0, 1, 2]),
        ("aab", 1, 3, Vote.MAJORITY, [2]),
        ("aaab", 1, 2, Vote.MAJORITY, [3]),
        ("aabb", 1, 2, Vote.TIE, [0, 1, 2, 3]),
        ("axayax", 2, 2, Vote.MAJORITY, [3]),
        ("axay", 2, 2, Vote.TIE, [1, 3]),
    ],
)
def test_minority(digests, shards, ranks_per_pod, vote, suspects):
    assert find_minority(digests, shards, ranks_per_pod) == (vote, suspects)


@pytest.mark.parametrize(
    ("is_damaged", "has_finite_gradients", "shards", "suspects"),
    [
        ([1, 1, 1], [1, 0, 1], 1, [1]),
        ([1, 0, 0], [1, 0, 1], 3, [1]),
        ([1, 1, 1], [0, 0, 1], 1, [0, 1]),
        ([1, 1, 1], [0, 0, 0], 1, []),
        ([1, 1, 1], [1, 0, None], 1, []),
        ([0, 0, 1], [None] * 3, 1, [2]),
        ([0, 0, 1], [None] * 3, 3, []),
    ],
)
def test_nan_origin(is_damaged, has_finite_gradients, shards, suspects):
    assert find_nan_origin(is_damaged, has_finite_gradients, shards) == suspects


@pytest.mark.parametrize(
    ("first", "later", "damage"),
    [
        ([0.0], [3e38, 3e38], ValueClass.FINITE),
        ([0.0], [math.inf], ValueClass.INFINITE),
        ([-math.inf], [math.inf, -math.inf], ValueClass.FINITE),
        ([-math.inf], [math.nan], ValueClass.NAN),
        ([math.nan], [math.nan], ValueClass.NAN),
    ],
)
def test_only_initial_infinities_are_intended(first, later, damage):
    check = ValueCheck(ValueClass.INFINITE)
    check.find_damage({"weight": torch.tensor(first)})
    assert check.find_damage({"weight": torch.tensor(later), "count": torch.arange(2)}) is damage


@pytest.mark.parametrize("kind", ["plain", "reentrant", *slow("compiled")])
def test_trace_finds_first_damaged_step(kind):
    model, trace = torch.nn.Linear(2, 2), GradientTrace()
    forward = torch.compile(model, backend="aot_eager") if kind == "compiled" else model
    trace.start(3)
    for step, factor in enumerate([1, math.nan, 1], 1):
        inputs = torch.ones(2, requires_grad=True)
        outputs = checkpoint(model, inputs, use_reentrant=True) if kind == "reentrant" else forward(inputs)
        (outputs.sum() * factor).backward()
        model.bias.data -= model.bias.grad
        trace.end_step(step, model.parameters())
    assert (trace.damaged_step, trace.has_finite_gradients, trace.is_active) == (2, {1: True, 2: False, 3: True}, False)
