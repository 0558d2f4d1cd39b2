"""Tests what the job's history records about a step."""

from __future__ import annotations

from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.task.loop.step_metrics import StepMetrics

pytestmark = pytest.mark.torch


class Rank:
    """A rank whose strategy reports the given metrics, one dict per call, and whose peer has the same losses."""

    def __init__(self, *strategy_metrics: dict[str, float], **overrides: Any) -> None:
        self.logged: list[tuple[int, dict[str, float]]] = []
        self.has_peer_sent = Event()
        members = {"metrics": iter(strategy_metrics).__next__, "learning_rate": 0.1, "reports_loss": True}
        strategy: Any = SimpleNamespace(**members | overrides)
        status: Any = SimpleNamespace(
            progress=SimpleNamespace(read_later=lambda values, use: use(values)),
            log_metrics=lambda *record: self.logged.append(record),
        )
        channel: Any = SimpleNamespace(
            gather_bytes_async=lambda row: lambda: self.has_peer_sent.wait(10) and [row, row],
            wait_for_device=lambda: None,
        )
        self.metrics = StepMetrics(strategy, status, channel)

    def flush(self) -> list[tuple[int, dict[str, float]]]:
        self.has_peer_sent.set()
        self.metrics.flush()
        return self.logged


def test_strategy_metric_keeps_its_last_value() -> None:
    """A history record and a progress report may both ask at the same sync point."""
    metrics = Rank({"staleness": 1.5}, {}, {"staleness": 2.0}).metrics
    assert [metrics.collect_strategy_metrics()["staleness"] for _ in range(3)] == [1.5, 1.5, 2.0]


def test_unknown_and_private_values_are_omitted() -> None:
    unknown, private = Rank({}, learning_rate=None), Rank({"epsilon": 0.5}, reports_loss=False)
    unknown.metrics.log(1, torch.tensor(3.0), 0)
    private.metrics.log(1, torch.tensor(3.0), 4)
    assert unknown.flush() == [(1, {})]
    assert private.flush() == [(1, {"lr": 0.1, "epsilon": 0.5})]


def test_steps_are_logged_in_order_without_waiting_for_a_peer() -> None:
    rank = Rank({}, {}, {}, learning_rate=None)
    for step in (1, 2, 3):
        rank.metrics.log(step, torch.tensor(step / 2), 4)
    assert not rank.logged
    assert rank.flush() == [(step, {"loss": step / 2}) for step in (1, 2, 3)]
