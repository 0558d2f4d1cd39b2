"""Tests pod templates with a real kubelet: sidecars and host networking."""

from __future__ import annotations

import pytest

from support.cli import run_cli
from support.harness.cluster import Cluster, job, trainer_image

pytestmark = pytest.mark.cluster

PROXY = ["sh", "-c", "trap exit TERM; echo proxy; while sleep 1; do :; done"]


def call(cluster: Cluster, capfd: pytest.CaptureFixture[str], *args: str) -> str:
    return run_cli([*args, "--kubeconfig", str(cluster.kubeconfig), "-n", cluster.namespace], capfd).out


@pytest.mark.parametrize("origin", ["template", pytest.param("injected", marks=pytest.mark.release)])
def test_sidecar_is_stopped_and_logs_remain(
    cluster: Cluster, capfd: pytest.CaptureFixture[str], request: pytest.FixtureRequest, origin: str
) -> None:
    containers = [{"name": "proxy", "image": trainer_image(), "imagePullPolicy": "IfNotPresent", "command": PROXY}]
    if origin == "injected":
        request.getfixturevalue("injected_proxy")
        containers = []
    template = {"spec": {"containers": containers}}
    cluster.apply(job("meshed", command=["sh", "-c", "echo accuracy 0.98"], workers=2, template=template))
    meshed = cluster.job("meshed")
    meshed.wait("Succeeded")
    cluster.until("the pods end", lambda: [p["status"]["phase"] for p in meshed.pods().values()] == ["Failed"] * 2)
    assert meshed.status["state"] == "Succeeded"
    meshed.wait_logs(0, "accuracy 0.98")
    assert "accuracy 0.98" in call(cluster, capfd, "logs", "meshed")
