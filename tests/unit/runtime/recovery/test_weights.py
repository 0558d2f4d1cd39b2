"""Tests the digests and the detection of non-finite values."""

from __future__ import annotations

import math
from functools import partial

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import UNCHANGED_STEPS_THRESHOLD
from disttrain_runtime.recovery.checks.weights import WeightChanges, start_weight_digest
from disttrain_runtime.serialization.digests import compute_checksum_as_on, compute_joint_checksum

pytestmark = pytest.mark.torch


@pytest.fixture(params=["cpu", "cuda"])
def digest(request):
    """The checksum as each kind of device computes it."""
    return partial(compute_checksum_as_on, torch.device(request.param))


def is_finite(tensors: list[torch.Tensor]) -> bool:
    return start_weight_digest(tensors)[1]


DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8, torch.complex64)


def make_tensor(dtype: torch.dtype, count: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(3)
    return torch.randint(0, 200, (count,), generator=generator).to(dtype)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("count", [1, 7, 20_001])
def test_digest_depends_on_every_bit(digest, dtype: torch.dtype, count: int) -> None:
    tensor = make_tensor(dtype, count)
    before = digest([tensor])
    flat = tensor.view(-1).view(torch.uint8)
    for index in {0, len(flat) // 2, len(flat) - 1}:
        for bit in range(8):
            flat[index] ^= 1 << bit
            assert digest([tensor]) != before, (index, bit)
            flat[index] ^= 1 << bit
    assert digest([tensor]) == before


def test_digest_depends_on_order(digest) -> None:
    a, b = make_tensor(torch.float32, 5), make_tensor(torch.float32, 8) + 1
    assert digest([a, b]) != digest([b, a])


def test_joint_checksum_ignores_empty_tensors() -> None:
    assert compute_joint_checksum([]) == compute_joint_checksum([torch.empty(0)])


@pytest.mark.parametrize("columns", [2, 64, 4096])
def test_swapped_rows_change_digest(digest, columns: int) -> None:
    matrix = make_tensor(torch.float32, 1 << 16).view(-1, columns)
    swapped = matrix.clone()
    swapped[[1, 2]] = matrix[[2, 1]]
    assert digest([swapped]) != digest([matrix])


def test_digest_ignores_strides_and_alignment(digest) -> None:
    matrix = make_tensor(torch.float16, 12_000).view(3, -1)
    assert digest([matrix.t()]) == digest([matrix.t().contiguous()])
    assert digest([matrix.view(-1)[1:]]) == digest([matrix.view(-1)[1:].clone()])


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
