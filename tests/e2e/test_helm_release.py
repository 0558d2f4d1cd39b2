"""A second, namespaced release of the packaged chart runs on the cluster and passes `helm test`."""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest

from dev.access import environment, image
from dev.cluster.paths import REPOSITORY
from dev.release import check_versions, package_chart, read_versions
from support.helm import Helm, require_helm

pytestmark = pytest.mark.cluster


def test_namespaced_release_passes_helm_test(kubeconfig: Path, tmp_path: Path) -> None:
    helm = Helm(kubeconfig, f"release-{uuid.uuid4().hex[:6]}")
    repository, _, tag = image("operator", environment()).rpartition(":")
    version = check_versions(read_versions(REPOSITORY))
    chart = package_chart(require_helm(), tmp_path, repository.removesuffix("/operator"), version)
    overrides = f"image.tag={tag},crds.enabled=false,rbac.personas.create=false,replicaCount=1"
    values = ("--set", overrides, "--set", f"watchNamespaces={{{helm.namespace}}}")
    try:
        helm("install", "second", str(chart), "--create-namespace", *values, "--wait", "--timeout", "120s")
        output = helm("test", "second", "--logs", "--timeout", "150s")
        assert output.count("ok   ") == 3, output
    finally:
        try:
            helm("uninstall", "second")
        finally:
            helm.request("DELETE", f"/api/v1/namespaces/{helm.namespace}")
