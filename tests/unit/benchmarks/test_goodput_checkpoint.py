"""The saves of tuned torchrun."""

import time

import pytest
import torch

from benchmarks.goodput.checkpoint import OverlappedCheckpoint

pytestmark = pytest.mark.torch


def build_training(folder):
    parameters = [torch.nn.Parameter(torch.ones(2, 3)), torch.nn.Parameter(torch.zeros(5))]
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    optimizer = torch.optim.SGD(parameters, 0.1, momentum=0.9)
    return parameters, optimizer, OverlappedCheckpoint(folder, optimizer, has_idle_cores=False)


def test_next_update_waits_for_the_copy(tmp_path, monkeypatch):
    copy = OverlappedCheckpoint._copy
    monkeypatch.setattr(OverlappedCheckpoint, "_copy", lambda self: (time.sleep(0.1), copy(self)))
    parameters, optimizer, checkpoint = build_training(tmp_path)
    assert checkpoint.load() == 0
    optimizer.step()
    for step in (1, 2, 3):
        checkpoint.start_save(step)
        optimizer.step()
        checkpoint._writing.result()
    restored, optimizer, checkpoint = build_training(tmp_path)
    assert checkpoint.load() == 3
    optimizer.step()
    torch.testing.assert_close(restored, parameters, rtol=0, atol=0)
