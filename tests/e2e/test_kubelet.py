"""Tests a job whose kubelet freezes while the containers keep running, and a pod that the kubelet evicts."""

from __future__ import annotations

import os
import shlex
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dev.cluster.paths import current_paths
from dev.cluster.processes import Processes
from support.harness.cluster import PYTHON, SIGNAL_RANK, Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

KILL_RANK = shlex.join([PYTHON, "-c", SIGNAL_RANK, "SIGKILL", "1"])
DELAYED_KILL = shlex.join(["setsid", "sh", "-c", f"sleep 10; exec {KILL_RANK}"]) + " </dev/null >/dev/null 2>&1 &"
"""`kubectl exec` needs the kubelet, so the kill has to be scheduled before the kubelet is stopped."""


@contextmanager
def stopped_kubelet(node: str) -> Iterator[None]:
    pid = Processes(current_paths().processes).pid(f"{node}-kubelet")
    if pid is None:
        pytest.skip("requires the kubelet of the local cluster")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def get_node_readiness(cluster: Cluster, node: str) -> str:
    node_object = cluster.get("node", node) or {}
    return next(str(c["status"]) for c in node_object["status"]["conditions"] if c["type"] == "Ready")


@pytest.mark.more
@pytest.mark.disruptive
def test_recovery_works_with_frozen_kubelet(cluster: Cluster) -> None:
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 20}
    cluster.apply(
        job(
            "unwatched",
            workers=2,
            args=["--epochs", "100000"],
            checkpoint=checkpoint,
            recovery={"snapshotEverySteps": 1},
        )
    )
    train = cluster.job("unwatched")
    train.wait_checkpoint(20)
    before, node = train.uids(), train.pods()["unwatched-1"]["spec"]["nodeName"]
    train.sh(1, DELAYED_KILL)
    with stopped_kubelet(node):
        cluster.until("recovered", lambda: train.status.get("recovery", {}).get("count") == 1)
        cluster.until(
            "the node's readiness is unknown", lambda: get_node_readiness(cluster, node) == "Unknown", timeout=150
        )
        train.wait_step(train.status["progress"]["step"] + 20)
    cluster.until("the node is back", lambda: get_node_readiness(cluster, node) == "True")
    train.wait_step(train.status["progress"]["step"] + 20)
    status = train.status
    last = status["recovery"]["last"]
    assert (last["class"], last["rank"], last["source"]) == ("Signal", 1, "memory") and last["lostSteps"] <= 1
    assert (status["recovery"]["count"], status["incarnation"]) == (1, 2), "a frozen kubelet is not a failure"
    assert train.uids() == before
    cluster.kubectl("delete", "dtj", "unwatched", "--wait=false")


@pytest.mark.more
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
