"""The dashboard in headless Chromium, with a job on the cluster that loses a pod."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain.sdk.volume.manifest import COMPONENT
from disttrain_contract import labels
from support.harness.cluster import Cluster, job
from tests.support.harness.dashboard import (
    SCRIPT,
    SPEC,
    check_finished_page,
    follow_failures,
    open_page,
    serve_dashboard,
)

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.timeout(900)]


def test_page_shows_failures_live_and_after_the_pods_are_gone(cluster: Cluster, tmp_path: Path) -> None:
    from playwright.sync_api import expect

    def list_readers() -> set[str]:
        return {pod["metadata"]["uid"] for pod in cluster.list("pods", f"{labels.COMPONENT}={COMPONENT}")}

    def kill_pod() -> None:
        assert len(list_readers()) == 1
        expect(page.locator("tr", has_text="train-1")).to_contain_text(train.pods()["train-1"]["spec"]["nodeName"])
        cluster.kubectl("delete", "pod", "train-1", "--force", "--grace-period=0")

    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 10}
    script = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "script"},
        "data": {"train.py": SCRIPT.read_text()},
    }
    source = {"configMap": {"name": "script"}}
    cluster.apply(script, job("train", command=["python", "train.py"], source=source, checkpoint=checkpoint, **SPEC))
    train, options = cluster.job("train"), ("--kubeconfig", str(cluster.kubeconfig), "-n", cluster.namespace)
    with serve_dashboard(tmp_path, *options) as url, open_page(url) as page:
        follow_failures(page, kill_pod, lambda name: train.sh(0, f"touch /checkpoints/train/{name}"))
    cluster.until("the pod that read the volume is deleted", lambda: not list_readers())

    cluster.kubectl("delete", "pod", *train.pods())
    with serve_dashboard(tmp_path, "train", *options) as url, open_page(url) as page:
        check_finished_page(page, "train-1|rank 1")
        cluster.until("the open page no longer needs a pod", lambda: not list_readers())
