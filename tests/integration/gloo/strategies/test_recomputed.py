"""Activations that are computed again need not be kept: less memory, for the price of one more forward pass."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
import torch.utils.checkpoint
from torch import nn
from torch.utils._pytree import tree_leaves

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.strategies.blocks import apply_activation_checkpointing
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import peak_of_a_deep_model

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def test_inputs_by_name_are_looked_at_for_the_random_state_that_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch keeps that of the devices that it finds among inputs by place: dropout on a GPU would be drawn anew."""
    seen: list[object] = []
    real = torch.utils.checkpoint._infer_device_type
    monkeypatch.setattr(torch.utils.checkpoint, "_infer_device_type", lambda *args: (seen.append(args), real(*args))[1])
    block = nn.Bilinear(2, 2, 2)
    apply_activation_checkpointing([block])
    given = torch.ones(1, 2)
    block(input1=given, input2=given).sum().backward()
    assert any(leaf is given for leaf in tree_leaves(seen))


@pytest.mark.more
def test_a_deep_model_with_large_activations_trains_in_less_than_a_third_of_the_memory() -> None:
    """Twelve blocks of 17 MB each: kept, they are there at once; recomputed, one after the other."""
    (kept, _), (recomputed, _) = (
        run_on_ranks(1, peak_of_a_deep_model, StrategyConfig(activation_checkpointing=again))[0]
        for again in (False, True)
    )
    assert kept > 12 * 16
    assert recomputed < kept / 3, (kept, recomputed)
