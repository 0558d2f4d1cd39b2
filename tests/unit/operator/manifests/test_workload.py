"""Tests what a job's Workload asks of Kueue."""

from __future__ import annotations

from typing import Any

from disttrain_operator.manifests import workload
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
