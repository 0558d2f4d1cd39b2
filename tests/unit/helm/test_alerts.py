"""The alerting rules refer to metrics that exist."""

from __future__ import annotations

import re

from prometheus_client import Counter

from disttrain_operator.kube.metrics import METRIC_DEFINITIONS, PREFIX
from support.helm import Render, get_one

METRICS = {
    PREFIX + name + ("_total" if kind is Counter else ""): labels for name, kind, _, labels in METRIC_DEFINITIONS
}


def test_alerts_use_existing_metrics_and_labels(render: Render) -> None:
    (group,) = get_one(render(**{"metrics.prometheusRule.enabled": True}), "PrometheusRule")["spec"]["groups"]
    assert len(group["rules"]) == 6
    assert 'disttrain_leader{namespace="disttrain-system"}' in group["rules"][0]["expr"]
    for rule in group["rules"]:
        used = re.findall(r"(disttrain_\w+)(?:\{(\w+))?", rule["expr"])
        assert used
        for metric, label in used:
            assert metric in METRICS, rule["alert"]
            scraped = "", "namespace"
            assert label in (*scraped, *METRICS[metric]), rule["alert"]
        assert rule["labels"]["severity"] in ("critical", "warning")
        assert rule["annotations"]["summary"].endswith(".")


def test_prometheus_templates_are_not_expanded(render: Render) -> None:
    rules = get_one(render(**{"metrics.prometheusRule.enabled": True}), "PrometheusRule")["spec"]["groups"][0]["rules"]
    assert "{{ $labels.code }}" in rules[4]["annotations"]["description"]
