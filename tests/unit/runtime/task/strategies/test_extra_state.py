"""Tests how a strategy loads the extra state of a task."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.task.strategies import make_strategy
from support.scenarios.strategies import build_deterministic_task

pytestmark = pytest.mark.torch


@dataclass
class Meter:
    total: torch.Tensor

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"total": self.total}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.total = state["total"]


def test_loaded_object_keeps_no_view_of_the_snapshot() -> None:
    saved, loaded = Meter(torch.ones(2)), Meter(torch.zeros(2))
    tasks = (replace(build_deterministic_task(), extra_state={"meter": meter}) for meter in (saved, loaded))
    old, new = (make_strategy(StrategyConfig(), task, torch.device("cpu")) for task in tasks)

    new.load_state_dict(old.state_dict(), {})
    saved.total.fill_(7)  # A later snapshot reuses the buffer.

    assert loaded.total.tolist() == [1, 1]
