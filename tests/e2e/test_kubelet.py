"""Tests a job whose pod the kubelet evicts."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, job

pytestmark = pytest.mark.cluster


def test_ephemeral_storage_eviction_is_charged(cluster: Cluster) -> None:
    """Unlike an eviction under node pressure, this one is the job's fault."""
    limits = {"limits": {"ephemeral-storage": "64Mi"}}
    cluster.apply(
        job(
            "greedy", workers=2, args=["--epochs", "100000"], resources=limits,
            checkpoint={"volume": {"size": "256Mi"}, "everySteps": 20}, recovery={"snapshotEverySteps": 1},
        )
    )  # fmt: skip
    train = cluster.job("greedy")
    train.wait_checkpoint(20)
    before = train.uids()
    train.sh(1, "head -c 200M /dev/zero > /tmp/ballast")
    cluster.until("evicted", lambda: train.status.get("recovery", {}).get("count") == 1)
    last = cluster.until("recovered", lambda: (r := train.status["recovery"]["last"]).get("recoverSeconds") and r)
    assert last["pod"] == "greedy-1" and "limits.ephemeral-storage" in last["cause"], last
    assert (last["source"], train.status.get("attempts", 0)) == ("memory", 1) and last["lostSteps"] <= 1
    after = train.uids()
    assert after["greedy-0"] == before["greedy-0"] and after["greedy-1"] != before["greedy-1"]
    cluster.kubectl("delete", "dtj", "greedy", "--wait=false")
