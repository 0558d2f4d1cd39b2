"""Tests the digests and the detection of non-finite values."""

from __future__ import annotations

import math

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import UNCHANGED_STEPS_THRESHOLD
from disttrain_runtime.recovery.weights import (
    WeightChanges,
    digest_tensors,
    start_weight_digest,
)

pytestmark = pytest.mark.torch


def digest(tensors: list[torch.Tensor]) -> int:
    return digest_tensors(tensors)[0]


def is_finite(tensors: list[torch.Tensor]) -> bool:
    return digest_tensors(tensors)[1]


DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8, torch.complex64)


def make_tensor(dtype: torch.dtype, count: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(3)
    return torch.randint(0, 200, (count,), generator=generator).to(dtype)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("count", [1, 7, 64, 1001])
def test_digest_depends_on_every_bit(dtype: torch.dtype, count: int) -> None:
    tensor = make_tensor(dtype, count)
    before = digest([tensor])
    flat = tensor.view(-1).view(torch.uint8)
    for index in {0, len(flat) // 2, len(flat) - 1}:
        for bit in range(8):
            flat[index] ^= 1 << bit
            assert digest([tensor]) != before, (index, bit)
            flat[index] ^= 1 << bit
    assert digest([tensor]) == before


def test_digest_depends_on_order_and_ignores_empty_tensors() -> None:
    a, b = make_tensor(torch.float32, 5), make_tensor(torch.float32, 8) + 1
    assert digest([a, b]) != digest([b, a])
    assert digest([]) == digest([torch.empty(0)]) == 0


def test_digest_ignores_strides_and_alignment() -> None:
    matrix = torch.arange(12.0).view(3, 4)
    assert digest([matrix.t()]) == digest([matrix.t().contiguous()])
    assert digest([matrix.view(-1)[1:9]]) == digest([matrix.view(-1)[1:9].clone()])


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_non_finite_value_is_detected(value: float) -> None:
    tensors = [torch.zeros(5), torch.full((1000,), 6e4, dtype=torch.float16), torch.arange(3)]
    assert is_finite(tensors), "large is not infinite"
    tensors[1][999] = value
    assert not is_finite(tensors)
    assert is_finite([]) and is_finite([torch.empty(0)])


def test_unchanged_weights_are_detected() -> None:
    changes = WeightChanges()
    limit = 10 + UNCHANGED_STEPS_THRESHOLD
    for step, since in ((10, None), (limit - 1, None), (limit, 10), (500, 10)):
        changes.add(step, is_new=step == 10)
        assert (changes.unchanged_since, changes.have_changed) == (since, False)
    changes.add(501, is_new=True)
    assert changes.unchanged_since is None and changes.have_changed


def digest_weights(weights):
    read_digest, is_finite = start_weight_digest(weights)
    return read_digest(), is_finite


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_review_sees_change_and_nan(dtype: torch.dtype) -> None:
    weights = [torch.ones(0, dtype=dtype), torch.ones(3, 2, dtype=dtype).t()]
    before = digest_weights(weights)
    assert before[1] and before == digest_weights([weight.contiguous() for weight in weights])
    weights[1][0, 1] = torch.nan
    assert digest_weights(weights)[0] != before[0] and not digest_weights(weights)[1]
