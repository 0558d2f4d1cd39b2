"""All-reduce with gradient accumulation, clipping and mixed precision."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import StrategyConfig
from support.scenarios.basic import PLAIN, TASK, run, weights

pytestmark = pytest.mark.torch


def train(tmp_path: Path, name: str, strategy: StrategyConfig, world: int) -> dict[str, torch.Tensor]:
    run(tmp_path, name, replace(TASK, args=(*PLAIN, "--steps=12"), strategy=strategy), world)
    return weights(tmp_path, name, 12)


def test_accumulation_and_clipping_match_single_rank(tmp_path: Path) -> None:
    """There are 50 samples in batches of 16, so slices are uneven and some ranks get nothing of the last batch."""
    strategy = StrategyConfig(accumulate=2, max_grad_norm=0.05)
    one = train(tmp_path, "one", replace(strategy, accumulate=1), 1)
    several = train(tmp_path, "several", strategy, 3)
    for name, value in one.items():
        torch.testing.assert_close(several[name], value, rtol=2e-5, atol=2e-6)


def test_bf16_keeps_fp32_parameters(tmp_path: Path) -> None:
    full = train(tmp_path, "full", StrategyConfig(), 2)
    half = train(tmp_path, "half", StrategyConfig(precision="bf16"), 2)
    assert all(value.dtype is torch.float32 for value in half.values())
    assert any(not torch.equal(half[name], full[name]) for name in full)
    for name, value in full.items():
        torch.testing.assert_close(half[name], value, rtol=0.2, atol=0.05)
