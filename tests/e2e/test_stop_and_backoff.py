"""Tests the grace period and the back-off with a real kubelet."""

from __future__ import annotations

import pytest

from dev.access import environment, image
from support.harness.cluster import Cluster, job, python

pytestmark = pytest.mark.cluster

SAVE_ON_SIGTERM = """
import os, pathlib, signal, time
stop = []
signal.signal(signal.SIGTERM, lambda *_: stop.append(1))
saved = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "saved")
print("incarnation", os.environ["DISTTRAIN_INCARNATION"], "found a save:", saved.exists())
while not stop:
    time.sleep(0.05)
if os.environ["RANK"] == "0" and not saved.exists():
    time.sleep(8)
    saved.touch()
"""


@pytest.mark.more
def test_pod_deletion_keeps_save_in_other_pod(cluster: Cluster) -> None:
    cluster.apply(job("evicted", command=python(SAVE_ON_SIGTERM), workers=2, checkpoint={"volume": {"size": "64Mi"}}))
    train = cluster.job("evicted")
    train.wait("Running")
    for worker in (0, 1):
        train.wait_logs(worker, "incarnation 1 found a save: False")
    cluster.kubectl("delete", "pod", "evicted-1")
    assert "incarnation 2 found a save: True" in train.wait_logs(0, "incarnation 2 found")
    assert "incarnation 2 found a save: True" in train.wait_logs(1, "incarnation 2 found")
    assert train.status.get("attempts", 0) == 0
    cluster.kubectl("delete", "dtj", "evicted", "--wait=false")


@pytest.mark.more
def test_pod_that_fails_at_start_backs_off(cluster: Cluster) -> None:
    retry = {"rules": [{"onReason": "UnusableImage", "action": "RestartGroup"}]}
    cluster.apply(job("stock", image=image("operator", environment()), entrypoint="task:build", recovery=retry))
    stock = cluster.job("stock")
    cluster.until("the fourth failure", lambda: stock.status.get("attempts", 0) >= 4)
    message = stock.condition("Running")["message"]
    assert "needs torch" in message
    assert message.endswith("restart 4 begins in 100 s")
    stock.wait_logs(0, "needs torch")
    assert stock.pods()["stock-0"]["metadata"]["labels"]["disttrain.dev/incarnation"] == "4"
    cluster.kubectl("delete", "dtj", "stock", "--wait=false")
