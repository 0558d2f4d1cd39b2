"""Tests what a job's Workload asks of Kueue."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain_operator.manifests import workload
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.parsing.observe import parse_job
from support.raw_objects import make_raw_job


def build_workload(labels: dict[str, str] | None = None, **spec: Any) -> dict[str, Any]:
    manifest = make_raw_job(**spec)
    manifest["metadata"]["labels"] = labels or {}
    job = parse_job(manifest)
    assert job.invalid is None
    return workload.build_workload(job, workload.build_request(job, "team"), {}, {})


def test_label_limits_execution_time() -> None:
    assert build_workload({"kueue.x-k8s.io/max-exec-time-seconds": "90"})["spec"]["maximumExecutionTimeSeconds"] == 90


def test_workload_is_excluded_from_backups() -> None:
    assert build_workload()["metadata"]["labels"]["velero.io/exclude-from-backup"] == "true"


def test_pipeline_is_admitted_only_in_full() -> None:
    spec: dict[str, Any] = {
        "command": None,
        "entrypoint": "a:b",
        "workers": 4,
        "elastic": {"minWorkers": 2, "maxWorkers": 4},
    }
    assert build_workload(**spec)["spec"]["podSets"][0]["minCount"] == 2
    pipeline = build_workload(**spec, processesPerWorker=1, strategy={"parallelism": {"pipeline": {"stages": 2}}})
    assert "minCount" not in pipeline["spec"]["podSets"][0]


CONSTRAINTS = "kueue.x-k8s.io/podset-slice-required-topology-constraints"


def request_topology(annotations: dict[str, str]) -> dict[str, Any]:
    job = parse_job(make_raw_job())
    template = {"metadata": {"annotations": annotations}}
    built = workload.build_workload(job, workload.build_request(job, "team"), template, {})
    return built["spec"]["podSets"][0]["topologyRequest"]


def test_layers_of_a_topology_are_requested() -> None:
    request = request_topology({CONSTRAINTS: '[{"topology": "block", "size": 8}, {"topology": "rack", "size": 2}]'})
    layers = [{"topology": "block", "size": 8}, {"topology": "rack", "size": 2}]
    assert request["podsetSliceRequiredTopologyConstraints"] == layers


@pytest.mark.parametrize(
    "text",
    ["rack", "[]", "{}", '[{"topology": "rack"}]', '[{"topology": "rack", "size": "2"}]', "[" * 100_000],
    ids=lambda text: text[:40],
)
def test_malformed_layers_are_refused(text: str) -> None:
    with pytest.raises(SpecError, match="must be a JSON list"):
        request_topology({CONSTRAINTS: text})


def test_unknown_topology_annotation_is_refused() -> None:
    with pytest.raises(SpecError, match=r"podset-require-topology.*use one of podset-required-topology"):
        request_topology({"kueue.x-k8s.io/podset-require-topology": "rack"})
