"""The wire formats of the codecs, in a single process."""

from __future__ import annotations

import math

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import Compression
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.task.strategies.compression import make_compressor
from disttrain_runtime.task.strategies.compression.half import cast_to_half
from disttrain_runtime.task.strategies.compression.segments import make_segments
from disttrain_runtime.task.strategies.compression.top_k import TopKCodec

pytestmark = pytest.mark.torch


def test_top_k_tolerates_garbage_indices() -> None:
    """A failed collective on a GPU can leave anything in the payload."""
    codec = TopKCodec(ratio=0.5)
    segments = make_segments([("weight", torch.Size([8]))])
    payload = torch.full((codec.payload_size(segments, torch.float32),), 0x7F, dtype=torch.uint8)
    codec.decode_add(torch.zeros(8), segments, payload, 1.0)


def test_fp16_clamps_finite_values_only() -> None:
    values = torch.tensor([1e9, -1e9, 1.0, math.inf])
    assert cast_to_half(values, 1, torch.float16, is_loss_scaled=False).tolist() == [65504.0, -65504.0, 1.0, math.inf]


def test_fp16_overflows_under_loss_scaling() -> None:
    """Clamping would hide from the scaler that its scale is too large."""
    assert cast_to_half(torch.tensor([1e9, 1.0]), 2, torch.float16, is_loss_scaled=True).tolist() == [math.inf, 1.0]


@pytest.mark.parametrize("ranks", [2, 3, 5, 64])
def test_fp16_sum_of_clamped_values_is_finite(ranks: int) -> None:
    """A third of the largest fp16 value rounds up, so the clamp must leave room for rounding."""
    for value in (1e9, 65504.0):
        term = cast_to_half(torch.tensor([value]), ranks, torch.float16, is_loss_scaled=False)
        total = term.clone()
        for _ in range(ranks - 1):
            total += term
        assert 60_000 < total.item() < math.inf


def test_power_sgd_has_rank_4_by_default() -> None:
    compressor = make_compressor(Compression(method="powerSGD"), {"weight": torch.empty(24, 32)})
    assert compressor is not None and compressor.payload_size(0, torch.uint8) == 4 * (24 + 32)


def test_power_sgd_finds_new_direction_immediately() -> None:
    """While the gradient has rank 1, rounding noise in the second column must not become the next warm start."""
    config = Compression(method="powerSGD", rank=2, error_feedback=False)
    compressor = make_compressor(config, {"weight": torch.empty(16, 16)})
    assert compressor is not None
    rank_one, rank_two = (torch.diag(torch.tensor([1.0] * n + [0.0] * (16 - n))) for n in (1, 2))
    with single_rank_group():
        for gradient in (rank_one, rank_one, rank_two):
            result = compressor.start_average(gradient.flatten().clone(), ["weight"]).wait()
            compressor.commit()
            torch.testing.assert_close(result.view(16, 16), gradient)
