"""What a node's kubelet does to a job: it stands still, and with it all that Kubernetes knows of the node, while the containers
run on; or it evicts a pod."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from dev.cluster.paths import current_paths
from dev.cluster.processes import Processes

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

LATER = "setsid sh -c 'sleep 10; exec python -m disttrain_runtime.agent.fault_injection kill-rank --rank 1' </dev/null >/dev/null 2>&1 &"
"""Nobody gets into a pod without its kubelet: what strikes must be there before."""


@contextmanager
def stopped_kubelet(node: str) -> Iterator[None]:
    pid = Processes(current_paths().processes).pid(f"{node}-kubelet")
    if pid is None:
        pytest.skip("the local cluster is needed: here the kubelet is not ours to stop")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def readiness(cluster: Cluster, node: str) -> str:
    found = cluster.get("node", node) or {}
    return next(str(c["status"]) for c in found["status"]["conditions"] if c["type"] == "Ready")


@pytest.mark.more
@pytest.mark.disruptive
def test_a_kubelet_that_stops_costs_no_pod_and_a_rank_that_dies_meanwhile_is_replaced(cluster: Cluster) -> None:
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 20}
    cluster.apply(job("unwatched", workers=2, args=["--epochs", "100000"], checkpoint=checkpoint))
    train = cluster.job("unwatched")
    train.wait_checkpoint(20)
    before, node = train.uids(), train.pods()["unwatched-1"]["spec"]["nodeName"]
    train.sh(1, LATER)
    with stopped_kubelet(node):
        cluster.until("recovered", lambda: train.status.get("recovery", {}).get("count") == 1, timeout=90)
        cluster.until("the node counts as gone", lambda: readiness(cluster, node) == "Unknown", timeout=150)
        train.wait_step(train.status["progress"]["step"] + 20)
    cluster.until("the node is back", lambda: readiness(cluster, node) == "True", timeout=60)
    train.wait_step(train.status["progress"]["step"] + 20)
    status = train.status
    last = status["recovery"]["last"]
    assert (last["class"], last["rank"], last["source"], last["lostSteps"]) == ("Signal", 1, "survivor", 0)
    assert (status["recovery"]["count"], status["incarnation"]) == (1, 2), "the node's silence is no failure"
    assert train.uids() == before
    cluster.kubectl("delete", "dtj", "unwatched", "--wait=false")


@pytest.mark.more
def test_a_pod_that_uses_more_disk_than_it_may_is_replaced_and_charged(cluster: Cluster) -> None:
    """The kubelet evicts it, as it does when the node lacks room; but this one has brought it about itself."""
    little = {"limits": {"ephemeral-storage": "64Mi"}}
    cluster.apply(
        job(
            "greedy", workers=2, args=["--epochs", "100000"], resources=little,
            checkpoint={"volume": {"size": "256Mi"}, "everySteps": 20},
        )
    )  # fmt: skip
    train = cluster.job("greedy")
    train.wait_checkpoint(20)
    before = train.uids()
    train.sh(1, "head -c 200M /dev/zero > /tmp/ballast")
    cluster.until("evicted", lambda: train.status.get("recovery", {}).get("count") == 1, timeout=180)
    last = cluster.until("recovered", lambda: (r := train.status["recovery"]["last"]).get("recoverSeconds") and r, 60)
    assert last["pod"] == "greedy-1" and "limits.ephemeral-storage" in last["cause"], last
    assert (last["source"], last["lostSteps"], train.status.get("attempts", 0)) == ("survivor", 0, 1)
    after = train.uids()
    assert after["greedy-0"] == before["greedy-0"] and after["greedy-1"] != before["greedy-1"]
    cluster.kubectl("delete", "dtj", "greedy", "--wait=false")
