"""Tests the scan for NaN and infinite values through both of its users."""

import math

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.instrumentation.weights import summarize_weights
from disttrain_runtime.recovery.damage.values import ValueCheck
from disttrain_runtime.serialization.non_finite import ValueClass

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("values", "worst"),
    [
        ([1.0, 2.0], ValueClass.FINITE),
        ([3e38, 3e38], ValueClass.FINITE),
        ([math.inf, -math.inf], ValueClass.INFINITE),
        ([math.inf, math.nan], ValueClass.NAN),
    ],
)
def test_observer_and_review_find_same_values(values, worst):
    weights = {"two chunks": torch.zeros(5_000_000), "empty": torch.ones(0), "last": torch.tensor(values)}
    assert ValueCheck(ValueClass.FINITE).find_damage(weights) is worst
    summary = summarize_weights(torch.optim.SGD(weights.values()))
    assert [len(each) for each in summary.with_nan] == [2] * (worst is ValueClass.NAN)
    assert [len(each) for each in summary.with_infinity] == [2] * (worst is ValueClass.INFINITE)
