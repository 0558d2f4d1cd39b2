"""Tests of what the ranks record for `disttrain verify`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any, override
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from disttrain_contract.verification import VerificationPlan
from disttrain_runtime.optional.verification import recorder
from disttrain_runtime.optional.verification.files import RecordFiles
from disttrain_runtime.serialization.digests import digest_tensor
from disttrain_runtime.torch_compat import autograd
from disttrain_runtime.torch_compat.updates import AfterUpdate, add_update_listener


class CheckpointedModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(2, 2)

    @override
    def forward(self, inputs: torch.Tensor) -> Any:
        return checkpoint(self.layer, inputs, use_reentrant=False)


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RecordFiles]:
    """Attach a recorder, whose steps end with each update. It never removes its hooks by itself."""
    listeners: list[Any] = []
    steps = count(1)
    monkeypatch.setattr(nn.Module, "__call__", nn.Module.__call__)
    monkeypatch.setattr(DataLoader, "__iter__", DataLoader.__iter__)
    monkeypatch.setattr(autograd, "_listeners", [])
    monkeypatch.setattr(recorder, "STEP_LISTENERS", listeners)
    monkeypatch.setattr(recorder, "FaultTrigger", Mock())
    with ExitStack() as stack:
        monkeypatch.setattr(recorder, "add_update_listener", lambda *args: stack.callback(add_update_listener(*args)))
        recorder.StepRecorder(VerificationPlan(steps=8), RecordFiles(tmp_path)).attach()
        stack.callback(add_update_listener(AfterUpdate.LOOP, lambda _: listeners[0](next(steps), Mock())))
        yield RecordFiles(tmp_path)


def test_recomputed_layer_is_not_a_batch(files: RecordFiles) -> None:
    model = CheckpointedModel()
    model(torch.ones(1, 2)).sum().backward()
    torch.optim.SGD(model.parameters()).step()
    assert len(files.read()[0].batches) == 1


def test_average_is_carried_and_temporary_is_not(files: RecordFiles) -> None:
    model = nn.Linear(13, 7)
    optimizer = torch.optim.SGD(model.parameters())
    average = torch.zeros(7, 13)
    for _ in range(3):
        change = model.weight.detach() - average
        average += change / 3
        expected = {digest_tensor(average), digest_tensor(model.weight)}
        model(torch.randn(2, 13)).sum().backward()
        optimizer.step()
    assert set(files.read()[-1].carried_copies) == expected
    assert set(files.read()[-1].changed_copies) == {*expected, digest_tensor(change)}
