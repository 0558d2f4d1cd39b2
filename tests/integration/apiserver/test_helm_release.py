"""What installing, upgrading and uninstalling the chart do to the CRD, the jobs and the certificate."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.documentation import QUICKSTART, ROOT, read_marked_blocks
from support.harness import apiserver
from support.helm import CHART, IMAGE, Helm, require_helm

pytestmark = pytest.mark.server

CRD = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/disttrainjobs.disttrain.dev"
JOBS = "/apis/disttrain.dev/v1alpha1/namespaces/default/disttrainjobs"


@pytest.fixture(scope="module")
def helm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Helm]:
    """Helm on an empty API server without nodes."""
    apiserver.require_binaries()
    with apiserver.run_empty_server(tmp_path_factory.mktemp("api")) as server:
        yield Helm(server.kubeconfig("admin"), "disttrain-system")


def test_release_lifecycle_keeps_crd_jobs_and_certificate(helm: Helm) -> None:
    helm("install", "first", str(CHART), IMAGE, "--create-namespace")
    job = {
        "apiVersion": "disttrain.dev/v1alpha1",
        "kind": "DistTrainJob",
        "metadata": {"name": "kept"},
        "spec": {"image": "x", "command": ["x"]},
    }
    uid = helm.request("POST", JOBS, body=job)["metadata"]["uid"]
    certificate = helm.read_secret("first-disttrain-tls")

    version = {"name": "v1alpha1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    helm.request("PATCH", CRD, body={"spec": {"versions": [version]}}, content_type="application/merge-patch+json")
    helm("upgrade", "first", str(CHART), IMAGE, "--force-conflicts")
    schema = helm.request("GET", CRD)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    assert "workers" in schema["properties"]["spec"]["properties"], "an upgrade updates the CRD"
    assert helm.read_secret("first-disttrain-tls") == certificate, "an upgrade keeps the certificate"

    helm("uninstall", "first")
    assert helm.request("GET", f"{JOBS}/kept")["metadata"]["uid"] == uid, "an uninstall keeps the CRD and the jobs"

    helm("install", "first", str(CHART), IMAGE)
    assert helm.read_secret("first-disttrain-tls") == certificate, "running workers still trust the operator"
    helm("uninstall", "first")

    assert "invalid ownership metadata" in helm("install", "second", str(CHART), IMAGE, fails=True)
    helm("install", "second", str(CHART), IMAGE, "--take-ownership")
    assert helm.request("GET", f"{JOBS}/kept")["metadata"]["uid"] == uid
    helm("uninstall", "second")  # Only one release can watch all namespaces.


def test_quickstart_installs_the_image_that_it_has_built(tmp_path: Path) -> None:
    """The README has the same commands. The release gets its own server, because it would own the CRDs."""
    blocks = read_marked_blocks(QUICKSTART)
    apiserver.require_binaries()
    with apiserver.run_empty_server(tmp_path) as server:
        helm = Helm(server.kubeconfig("admin"), "disttrain-system")
        path = f"{require_helm().parent}{os.pathsep}{os.environ['PATH']}"
        env = os.environ | {"KUBECONFIG": str(helm.kubeconfig), "PATH": path}
        subprocess.run(["bash", "-ec", blocks["install"]], cwd=ROOT, env=env, check=True, timeout=200)
        deployment = helm.request("GET", "/apis/apps/v1/namespaces/disttrain-system/deployments/disttrain")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    assert f"--target operator -t {container['image']} " in blocks["images"]


def test_api_server_accepts_all_objects(helm: Helm) -> None:
    for values in ("replicaCount=3", "watchNamespaces={default}", "tls.existingSecret=x", "runAsUser=null"):
        options = ("--create-namespace", "--set", f"crds.enabled=false,{values}", "--dry-run=server")
        helm("install", "dry-run", str(CHART), IMAGE, *options)


def test_install_without_image_fails(helm: Helm) -> None:
    assert "--set image.repository=" in helm("install", "no-image", str(CHART), fails=True)
