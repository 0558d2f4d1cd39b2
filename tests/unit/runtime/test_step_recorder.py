"""Tests of what the ranks record for `disttrain verify`."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from typing_extensions import override

from disttrain_contract.verification import VerificationPlan
from disttrain_runtime.verification import recorder
from disttrain_runtime.verification.files import RecordFiles


class CheckpointedModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(2, 2)

    @override
    def forward(self, inputs: torch.Tensor) -> Any:
        return checkpoint(self.layer, inputs, use_reentrant=False)


def test_recomputed_layer_is_not_a_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    listeners: list[Any] = []
    monkeypatch.setattr(nn.Module, "__call__", nn.Module.__call__)  # The recorder never removes its hooks.
    monkeypatch.setattr(recorder, "register_optimizer_step_pre_hook", Mock())
    monkeypatch.setattr(recorder, "STEP_LISTENERS", listeners)
    files = RecordFiles(tmp_path)
    recorder.StepRecorder(VerificationPlan(steps=6), files).attach()

    CheckpointedModel()(torch.ones(1, 2)).sum().backward()
    listeners[0](1, Mock())

    assert len(files.read_steps()[0].batches) == 1
