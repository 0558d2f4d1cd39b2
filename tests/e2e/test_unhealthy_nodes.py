"""Tests that workers leave a node after a hardware fault and because of a condition. This needs two nodes."""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.more, pytest.mark.timeout(900)]

SCRIPT = """
import os, time, torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for _ in range(100000):
    if os.path.exists("/dev/shm/faulty"):
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    time.sleep(0.1)
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.usefixtures("system")
def test_workers_leave_faulty_nodes(cluster: Cluster) -> None:
    if len(cluster.kubectl("get", "nodes", "-o", "name").stdout.split()) < 2:
        pytest.skip("two nodes are needed: make cluster-up NODES=2")
    cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": {"train.py": SCRIPT}})
    code = {
        "volumes": [{"name": "code", "configMap": {"name": "code"}}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
    }
    cluster.apply(
        job(
            "train",
            workers=2,
            command=["python", "/code/train.py"],
            recovery=SLOW_HANG_DETECTION | {"snapshotEverySteps": 1, "resumeLoops": True},
            **code,
        )
    )
    train = cluster.job("train")

    def get_nodes() -> dict[str, str | None]:
        return {name: pod["spec"].get("nodeName") for name, pod in train.pods().items()}

    def wait_for_recoveries(count: int, failure_class: str) -> None:
        def has_recovered() -> bool:
            recovery = train.status.get("recovery", {})
            return recovery.get("count") == count and "recoverSeconds" in recovery["last"]

        cluster.until(f"{count} recoveries", has_recovered)
        status = train.status
        last = status["recovery"]["last"]
        assert (last["class"], last["source"]) == (failure_class, "memory")
        assert last["lostSteps"] <= (0 if failure_class == "Node" else 1)
        assert status["attempts"] == 0

    def set_condition(node: str | None, value: str) -> None:
        patch = {"status": {"conditions": [{"type": "GPUMissing", "status": value}]}}
        cluster.kubectl("patch", f"node/{node}", "--subresource=status", "-p", json.dumps(patch))

    train.wait_step(5)
    node = get_nodes()["train-1"]
    moves = list(get_nodes().values()).count(node)
    set_condition(node, "True")
    try:
        wait_for_recoveries(moves, "Node")
        cluster.until("the node has no worker", lambda: node not in get_nodes().values())
        assert not train.warning("Node")
    finally:
        set_condition(node, "False")

    # The hardware fault comes last, because no working pod moves to a node that the job has left for a fault.
    worker = train.status["members"][1]
    faulty = get_nodes()[f"train-{worker}"]
    train.sh(worker, "touch /dev/shm/faulty")
    wait_for_recoveries(moves + 1, "Hardware")
    assert train.status["recovery"]["last"]["response"] == "LeaveNode"
    cluster.until("the faulty node has no worker", lambda: faulty not in get_nodes().values())
