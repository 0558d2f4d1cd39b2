"""Tests the Prometheus metrics."""

from __future__ import annotations

from disttrain_operator.telemetry.metrics import METRIC_DEFINITIONS, Metrics


def test_all_metrics_are_exported() -> None:
    text = Metrics().text().decode()
    for name, *_ in METRIC_DEFINITIONS:
        assert f"# HELP disttrain_{name}" in text


def test_metric_labels_have_bounded_cardinality() -> None:
    allowed = {"result", "verb", "resource", "code", "state", "reason", "node"}
    assert {label for *_, labels in METRIC_DEFINITIONS for label in labels} <= allowed


def test_gauges_refresh_on_scrape() -> None:
    metrics, states = Metrics(), {"Running": 2}
    metrics.on_scrape(lambda: metrics.set_all("jobs", states))
    assert 'disttrain_jobs{state="Running"} 2.0' in metrics.text().decode()
    states.clear()
    states["Failed"] = 1
    text = metrics.text().decode()
    assert 'state="Failed"' in text and 'state="Running"' not in text
