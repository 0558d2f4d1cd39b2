"""Activation checkpointing saves memory at the cost of an extra forward pass."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
import torch.utils.checkpoint
from torch import nn
from torch.utils._pytree import tree_leaves

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.task.strategies.blocks import apply_activation_checkpointing
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import measure_peak_memory

pytestmark = pytest.mark.torch


def test_keyword_inputs_determine_saved_rng_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """PyTorch saves the RNG state only of the devices of positional inputs, so GPU dropout could otherwise differ."""
    seen: list[object] = []
    real = torch.utils.checkpoint._infer_device_type
    monkeypatch.setattr(torch.utils.checkpoint, "_infer_device_type", lambda *args: (seen.append(args), real(*args))[1])
    block = nn.Bilinear(2, 2, 2)
    apply_activation_checkpointing([block])
    inputs = torch.ones(1, 2)
    block(input1=inputs, input2=inputs).sum().backward()
    assert any(leaf is inputs for leaf in tree_leaves(seen))


def test_deep_model_needs_less_than_a_third_of_the_memory() -> None:
    """Each of the twelve blocks has 17 MB of activations."""
    (stored, _), (recomputed, _) = (
        run_on_ranks(1, measure_peak_memory, StrategyConfig(activation_checkpointing=enabled))[0]
        for enabled in (False, True)
    )
    assert stored > 12 * 16
    assert recomputed < stored / 3, (stored, recomputed)
