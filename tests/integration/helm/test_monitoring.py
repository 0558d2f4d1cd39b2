"""Tests the monitoring objects of the chart. tests/integration/monitoring runs their queries on Prometheus."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
import yaml
from prometheus_client import Counter

from dev.cluster.policies import Endpoint, render_rules
from disttrain_operator.telemetry.job_metrics import JOB_METRICS, JOB_PREFIX
from disttrain_operator.telemetry.metrics import METRIC_DEFINITIONS, PREFIX
from support.helm import CHART, Render, get_one, of_kind

METRICS = {
    PREFIX + name + ("_total" if kind is Counter else ""): labels for name, kind, _, labels in METRIC_DEFINITIONS
} | {"disttrain_job_metrics_limit": (), "disttrain_job_metrics_omitted_jobs": ("finished",)}
DASHBOARD = (CHART / "files" / "grafana-dashboard.json").read_text()
DOCS = CHART.parents[1] / "docs"
GUIDE = (DOCS / "admin" / "monitoring.md").read_text()


def test_alerts_use_existing_metrics_and_labels(render: Render) -> None:
    (group,) = get_one(render(**{"metrics.prometheusRule.enabled": True}), "PrometheusRule")["spec"]["groups"]
    assert len(group["rules"]) == 11
    assert 'disttrain_leader{namespace="disttrain-system"}' in group["rules"][0]["expr"]
    known = {**METRICS, **{JOB_PREFIX + name: labels for name, _, _, labels in JOB_METRICS}}
    for rule in group["rules"]:
        used = re.findall(r"(disttrain_\w+)(?:\{(\w+))?", rule["expr"])
        assert used
        for metric, label in used:
            assert metric in known, rule["alert"]
            scraped = "", "namespace"
            assert label in (*scraped, *known[metric]), rule["alert"]
        assert rule["labels"]["severity"] in ("critical", "warning")
        assert rule["annotations"]["summary"].endswith(".")


def test_prometheus_templates_are_not_expanded(render: Render) -> None:
    rules = get_one(render(**{"metrics.prometheusRule.enabled": True}), "PrometheusRule")["spec"]["groups"][0]["rules"]
    assert "{{ $labels.code }}" in rules[4]["annotations"]["description"]


def test_guide_lists_every_alert_and_metric() -> None:
    rules = yaml.safe_load((CHART / "files" / "alerts.yaml").read_text())["groups"][0]["rules"]
    assert re.findall(r"^\| (Disttrain\w+) \|", GUIDE, flags=re.M) == [rule["alert"] for rule in rules]
    listed = set(re.findall(r"^\| `(disttrain_\w+)` \|", GUIDE, flags=re.M))
    exported = {*METRICS, *(JOB_PREFIX + name for name, *_ in JOB_METRICS)}
    assert {name.removesuffix("_total") for name in listed} == {name.removesuffix("_total") for name in exported}
    assert {re.sub(r"_(sum|count)$", "", name) for name in re.findall(r"disttrain_\w+", DASHBOARD + GUIDE)} <= listed


def test_dashboard_and_metrics_settings_are_rendered(render: Render) -> None:
    assert not [obj for obj in of_kind(render(), "ConfigMap") if "disttrain.json" in obj.get("data", {})]
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    dashboard = {"metrics.grafanaDashboard.enabled": True, "metrics.grafanaDashboard.namespace": "monitoring"}
    objects = render(**dashboard, **{"metrics.maxJobs": 1_000_000, "networkPolicy.metricsFrom": [peer]})
    config_map = get_one(objects, "ConfigMap", "-grafana-dashboard")
    assert json.loads(config_map["data"]["disttrain.json"]) == json.loads(DASHBOARD)
    metadata = config_map["metadata"]
    assert (metadata["namespace"], metadata["labels"]["grafana_dashboard"]) == ("monitoring", "1")
    (container,) = get_one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert {"name": "DISTTRAIN_METRICS_MAX_JOBS", "value": "1000000"} in container["env"]
    allowed, helm_test = get_one(objects, "NetworkPolicy")["spec"]["ingress"][1]["from"]
    assert allowed == peer
    assert helm_test["podSelector"]["matchLabels"].items() <= get_one(objects, "Pod")["metadata"]["labels"].items()


@pytest.mark.parametrize(("values", "readers"), [({}, ["10.0.0.2"]), ({"networkPolicy.metricsFrom": []}, [])])
def test_tenant_cannot_read_metrics(render: Render, values: dict[str, Any], readers: list[str]) -> None:
    """Evaluate the chart's policy as the local cluster does, with the namespace label that the guide names."""
    objects = render(**values)
    own_labels = get_one(objects, "Deployment")["spec"]["template"]["metadata"]["labels"]
    pods = [
        Endpoint("disttrain-system", "node", "10.0.0.1", own_labels, {("http", "TCP"): 8080, ("stream", "TCP"): 8443}),
        Endpoint("monitoring", "node", "10.0.0.2", {}, {}),
        Endpoint("team", "node", "10.0.0.3", {"disttrain.dev/job": "mnist"}, {}),
        Endpoint("team", "node", "10.0.0.4", get_one(objects, "Pod")["metadata"]["labels"], {}),
    ]
    namespaces = {"monitoring": dict(re.findall(r"kubectl label namespace monitoring (\S+)=(\S+)", GUIDE))}
    rules = render_rules("node", [get_one(objects, "NetworkPolicy")], pods, namespaces)
    assert re.findall(r"-s (\S+) -p tcp --dport 8080", rules) == readers
    assert re.findall(r"-s (\S+) -p tcp --dport 8443", rules) == ["10.0.0.3"]
