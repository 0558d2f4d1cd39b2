"""Conversions between DTensors and local tensors."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from disttrain_runtime.task.strategies.parallel.dtensor import from_local_like

pytestmark = pytest.mark.torch


def test_step_count_stays_on_cpu() -> None:
    """Reading it from a GPU would block every step."""
    parameter = nn.Parameter(torch.empty(2, device="meta"))
    assert from_local_like(torch.tensor(3.0), parameter).device.type == "cpu"
    assert from_local_like(torch.ones(2), parameter).device.type == "meta"
