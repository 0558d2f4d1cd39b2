"""Tests elastic resizing."""

from __future__ import annotations

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, Job, job

pytestmark = pytest.mark.cluster

CHECKPOINT = {"volume": {"size": "256Mi"}, "everySteps": 10}
SNAPSHOT_STEPS = 5
RECOVERY = SLOW_HANG_DETECTION | {"snapshotEverySteps": SNAPSHOT_STEPS}
EPOCHS = 100_000
"""Effectively endless. The test deletes its job."""


def create_digits_job(cluster: Cluster, name: str, workers: int, epochs: int = EPOCHS, **spec: object) -> Job:
    spec.setdefault("recovery", RECOVERY)
    cluster.apply(job(name, workers=workers, args=["--epochs", str(epochs)], checkpoint=CHECKPOINT, **spec))
    return cluster.job(name)


def force_delete(cluster: Cluster, pod: str) -> None:
    cluster.kubectl("delete", "pod", pod, "--grace-period=0", "--force")


def test_elastic_job_shrinks_and_grows(cluster: Cluster) -> None:
    train = create_digits_job(cluster, "elastic", workers=3, elastic={"minWorkers": 2, "maxWorkers": 3})
    train.wait_checkpoint(10)
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "full"}, "spec": {"hard": {"pods": "2"}}}
    cluster.apply(quota)
    cluster.until(
        "the quota is enforced", lambda: (cluster.get("resourcequota", "full") or {}).get("status", {}).get("used"), 60
    )
    force_delete(cluster, "elastic-1")
    smaller = cluster.until("smaller", lambda: (s := train.status).get("members") == [0, 2] and s)
    last = cluster.until("recovered", lambda: (r := train.status["recovery"]["last"]).get("recoverSeconds") and r)
    assert last["class"] == "PodLost" and last["source"] == "memory" and last["lostSteps"] <= SNAPSHOT_STEPS
    train.wait_step(smaller["progress"]["step"] + 20)
    assert train.condition("WorkersReady")["reason"] == "PartialGroup", train.condition("WorkersReady")
    cluster.kubectl("delete", "resourcequota", "full")
    grown = cluster.until("grown", lambda: len((s := train.status).get("members", [0, 1, 2])) == 3 and s)
    train.wait_step(grown["progress"]["step"] + 10)
    status = train.status
    assert status["recovery"]["count"] == 1 and status.get("attempts", 0) == 0, "a resize is no failure"
    cluster.kubectl("delete", "dtj", "elastic", "--wait=false")
