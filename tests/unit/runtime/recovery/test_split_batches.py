"""A sampler that splits batches is reported if a recovery could not draw them again."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from disttrain_runtime.recovery.data import passes
from disttrain_runtime.recovery.data.recorder import DataRecorder

pytest.importorskip("opacus")

from opacus.data_loader import DPDataLoader
from opacus.utils.batch_memory_manager import wrap_data_loader

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("case", ["lost", "own generator", "whole batches", "fixed sizes", "steps draw nothing"])
def test_only_lost_position_is_reported(case, monkeypatch):
    monkeypatch.setattr(passes, "SAMPLER_PROBLEMS", set(), raising=False)
    torch.manual_seed(0)
    generator = torch.Generator() if case == "own generator" else None
    loader = DataLoader(TensorDataset(torch.arange(64)), 16, shuffle=True, generator=generator)
    loader = loader if case == "fixed sizes" else DPDataLoader.from_data_loader(loader)
    optimizer = torch.optim.SGD([torch.ones(1)])
    optimizer.signal_skip_step = Mock()
    size = 64 if case == "whole batches" else 4
    loader = wrap_data_loader(data_loader=loader, max_batch_size=size, optimizer=optimizer)
    DataRecorder(Mock()).start_epoch(loader)
    for _ in loader:
        torch.rand(0 if case == "steps draw nothing" else 1)
    assert bool(passes.SAMPLER_PROBLEMS) == (case == "lost")
