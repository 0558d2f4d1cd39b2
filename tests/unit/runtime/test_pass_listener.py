"""Tests how `verify` notices the start of an epoch."""

from __future__ import annotations

import pytest
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter
from torchdata.stateful_dataloader import StatefulDataLoader

from disttrain_runtime.torch_compat.data import add_pass_listener


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("workers", [0, 1])
def test_listener_sees_each_pass(monkeypatch, kind, workers):
    for name in ("__init__", "_reset"):
        monkeypatch.setattr(_BaseDataLoaderIter, name, getattr(_BaseDataLoaderIter, name))
    batches, starts = [], set()
    add_pass_listener(lambda: starts.add(len(batches)))
    loader = kind(range(3), num_workers=workers, persistent_workers=workers > 0)
    for _ in range(2):
        batches.extend(loader)
    assert starts == {0, 3}
