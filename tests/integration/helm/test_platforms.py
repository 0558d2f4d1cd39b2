"""The chart renders with the values file of each platform."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

import pytest
import yaml

from support.helm import CHART, get_one


@pytest.mark.parametrize(
    ("platform", "storage_class", "user"),
    [("eks", "efs", 1000), ("gke", "standard-rwo", 1000), ("openshift", "", None)],
)
def test_platform_values_render(
    run_helm: Callable[..., subprocess.CompletedProcess[str]], platform: str, storage_class: str, user: int | None
) -> None:
    process = run_helm("template", "disttrain", str(CHART), f"--values={CHART.parent}/values/{platform}.yaml")
    assert process.returncode == 0, process.stderr
    objects = [obj for obj in yaml.safe_load_all(process.stdout) if obj]
    assert get_one(objects, "ConfigMap", "disttrain-client")["data"]["defaultStorageClass"] == storage_class
    assert get_one(objects, "Deployment")["spec"]["template"]["spec"]["securityContext"].get("runAsUser") == user


def test_default_bucket_reaches_clients(run_helm: Callable[..., subprocess.CompletedProcess[str]]) -> None:
    values = "--set=defaultStorage.url=s3://b/p,defaultStorage.secret=keys,defaultStorage.serviceAccount=training"
    objects = [obj for obj in yaml.safe_load_all(run_helm("template", "disttrain", str(CHART), values).stdout) if obj]
    data = get_one(objects, "ConfigMap", "disttrain-client")["data"]
    assert [data[f"defaultStorage{key}"] for key in ("Url", "Secret", "ServiceAccount")] == [
        "s3://b/p",
        "keys",
        "training",
    ]
    assert run_helm("template", "disttrain", str(CHART), "--set=defaultStorage.url=bucket").returncode != 0
