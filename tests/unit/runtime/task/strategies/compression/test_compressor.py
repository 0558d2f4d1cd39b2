"""How the compressor commits, discards and restores its error-feedback residual."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import Compression
from disttrain_runtime.task.strategies.compression import CODECS, RESIDUAL, Compressor, make_compressor

pytestmark = pytest.mark.torch


def make_top_half_compressor() -> Compressor:
    """Return a compressor with two buckets of two values, of which it sends the larger."""
    params = {"a": torch.empty(2), "b": torch.empty(2)}
    compressor = make_compressor(Compression(method="topK", ratio=0.5), params, buckets=[["a"], ["b"]])
    assert compressor is not None
    return compressor


def get_residuals(compressor: Compressor) -> dict[str, list[float]]:
    return {name: values.tolist() for name, values in compressor.rank_local_state_dict()[RESIDUAL].items()}


@pytest.mark.parametrize("method", CODECS)
def test_payload_and_residual_add_up_to_the_values(method: str) -> None:
    params = {"weight": torch.empty(24, 32), "bias": torch.empty(24)}
    compressor = make_compressor(Compression(method=method), params)
    assert compressor is not None
    values = torch.randn(24 * 33, generator=torch.Generator().manual_seed(0))
    payload = compressor.encode(0, values.clone())
    compressor.commit()
    assert payload.numel() == compressor.payload_size(0, torch.float32)
    total = torch.cat(list(compressor.rank_local_state_dict()[RESIDUAL].values()))
    compressor.decode_add(0, total, payload)
    torch.testing.assert_close(total, values)


def test_residual_changes_only_on_commit() -> None:
    compressor = make_top_half_compressor()
    compressor.encode(0, torch.tensor([5.0, 1.0]))
    compressor.commit()
    compressor.encode(0, torch.tensor([5.0, 2.0]))
    assert get_residuals(compressor) == {"a": [0.0, 1.0]}
    compressor.discard()
    compressor.commit()
    assert get_residuals(compressor) == {"a": [0.0, 1.0]}


def test_commit_of_one_bucket_keeps_the_other_intact() -> None:
    compressor = make_top_half_compressor()
    for bucket in (0, 0, 1):
        compressor.encode(bucket, torch.tensor([9.0, 1.0]))
        compressor.commit()
    compressor.encode(0, torch.tensor([9.0, 4.0]))
    compressor.discard()
    assert get_residuals(compressor) == {"a": [0.0, 2.0], "b": [0.0, 1.0]}


def test_resize_gives_each_rank_the_mean_residual() -> None:
    compressor = make_top_half_compressor()
    states = [{RESIDUAL: {"a": torch.tensor([1.0, 2.0])}}, {RESIDUAL: {"a": torch.tensor([3.0, 0.0])}}]
    compressor.load_rank_local_state_dict(states, rank=2, world_size=3)
    assert get_residuals(compressor) == {"a": [2.0, 1.0]}
    compressor.load_rank_local_state_dict(states, rank=1, world_size=2)
    assert get_residuals(compressor) == {"a": [3.0, 0.0]}
    compressor.load_rank_local_state_dict([], rank=0, world_size=2)
    assert get_residuals(compressor) == {}
