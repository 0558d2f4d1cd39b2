"""Tests what the job's history records about a step."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

pytest.importorskip("torch")

from disttrain_runtime.trainer.step_metrics import StepMetrics

pytestmark = pytest.mark.torch


def make_step_metrics(*strategy_metrics: dict[str, float], **overrides: Any) -> StepMetrics:
    """Return the collector for a fake strategy that reports these metrics, one dict per call."""
    results = iter(strategy_metrics)
    group = SimpleNamespace(sum_floats=lambda values: values)
    members = {"metrics": lambda: next(results), "learning_rate": 0.1, "reports_loss": True, "group": group}
    return StepMetrics(cast(Any, SimpleNamespace(**members | overrides)))


def test_strategy_metric_keeps_its_last_value() -> None:
    """A history record and a progress report may both ask at the same sync point."""
    metrics = make_step_metrics({"staleness": 1.5}, {}, {"staleness": 2.0})
    assert metrics.collect(1)[1] == {"lr": 0.1, "staleness": 1.5}
    assert metrics.collect_strategy_metrics() == {"staleness": 1.5}
    assert metrics.collect_strategy_metrics() == {"staleness": 2.0}


def test_unknown_and_private_values_are_omitted() -> None:
    assert make_step_metrics({}, learning_rate=None).collect(1) == (None, {})
    private = make_step_metrics({"epsilon": 0.5}, reports_loss=False)
    private.set_loss(1, cast(Any, 3.0), 4)
    assert private.collect(1) == (None, {"lr": 0.1, "epsilon": 0.5})


def test_loss_of_another_step_is_not_used() -> None:
    metrics = make_step_metrics({}, {})
    metrics.set_loss(1, cast(Any, 3.0), 4)
    assert [metrics.collect(step)[0] for step in (1, 2)] == [3.0, None]
