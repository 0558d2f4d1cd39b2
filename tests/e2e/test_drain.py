"""Tests that a Hugging Face Trainer job restarts from memory after a kill, a lost pod and a drain.

This needs two nodes.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from dev.access import environment, image
from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.more, pytest.mark.timeout(1200)]

SCRIPTS = Path(__file__).parents[1] / "support" / "scripts"


def test_trainer_survives_kill_lost_pod_and_drain(cluster: Cluster) -> None:
    if len(cluster.kubectl("get", "nodes", "-o", "name").stdout.split()) < 2:
        pytest.skip("two nodes are needed: make cluster-up NODES=2")
    files = {name: (SCRIPTS / name).read_text() for name in ("hf_trainer.py", "with_fault.py")}
    cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files})
    script = ["/code/hf_trainer.py", "--steps=240", "--output-dir=$(DISTTRAIN_JOB_DIR)/out"]
    spec = {
        "image": image("stock", environment()),
        "workers": 2,
        "recovery": {"snapshotEverySteps": 1},
        "checkpoint": {"volume": {"size": "256Mi"}},
        "template": {"spec": {"terminationGracePeriodSeconds": 120}},
        "volumes": [{"name": "code", "configMap": {"name": "code"}}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
    }
    slowed = ["python", "/code/with_fault.py", "kill", "0", "5", *script]
    cluster.apply(job("train", command=slowed, env=[{"name": "STEP_SECONDS", "value": "0.4"}], **spec))
    train = cluster.job("train")
    train.wait_step(10)
    cluster.kubectl("delete", "pod", "train-1", "--force", "--grace-period=0")
    cluster.until(
        "the second recovery",
        lambda: (recovery := train.status["recovery"])["count"] == 2 and "recoverSeconds" in recovery["last"],
    )
    node = train.drain(1)
    cluster.apply(job("undisturbed", command=["python", *script], **spec))

    train.wait("Succeeded", timeout=400)
    status = train.status
    recoveries = [*status["recovery"]["history"], status["recovery"]["last"]]
    assert (status["members"], status["incarnation"], status["attempts"]) == ([0, 2], 4, 1)
    assert [(r["class"], r["method"], r["source"]) for r in recoveries] == [
        (cause, "Memory", "memory") for cause in ("Signal", "PodLost", "Node")
    ]
    killed, deleted, drained = recoveries
    assert killed["restoredStep"] == 4 and deleted["lostSteps"] <= 1 and drained["lostSteps"] == 0
    assert train.pods()["train-2"]["spec"]["nodeName"] != node
    log = train.wait_logs(2, "digest=")
    assert log.index("imported the program's libraries") < log.index("start 4:")
    undisturbed = cluster.job("undisturbed")
    undisturbed.wait("Succeeded", timeout=400)
    assert len(set(re.findall(r"digest=(\w+)", log + undisturbed.wait_logs(1, "digest=")))) == 1
