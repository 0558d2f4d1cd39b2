"""Tests the life of a job without failures: training, suspension, completion and cleanup."""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import Cluster, demo_image, job, python

pytestmark = pytest.mark.cluster


@pytest.mark.quick
def test_ranks_get_torchrun_variables(cluster: Cluster) -> None:
    names = [
        "RANK",
        "WORLD_SIZE",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "MASTER_PORT",
        "PET_NNODES",
        "PET_NODE_RANK",
        "USER_VALUE",
    ]
    code = f"import os, json; print(json.dumps({{n: os.environ.get(n) for n in {names}}}))"
    env = [{"name": "USER_VALUE", "value": "hi"}]
    cluster.apply(job("env", image=demo_image(), workers=2, processesPerWorker=2, command=python(code), env=env))
    cluster.job("env").wait("Succeeded")
    log = cluster.job("env").wait_logs(1, '"disttrain_rank": 2', '"disttrain_rank": 3')
    records = [json.loads(line) for line in log.splitlines() if "LOCAL_RANK" in line]
    variables = {record.pop("disttrain_rank"): record for record in records}
    assert set(variables) == {2, 3}
    assert variables[3] == {
        "RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "MASTER_PORT": "29501",
        "PET_NNODES": "2", "PET_NODE_RANK": "1", "USER_VALUE": "hi",
    }  # fmt: skip


def test_finished_job_keeps_logs_and_causes_no_writes(cluster: Cluster) -> None:
    cluster.apply(job("kept", workers=2, command=python("print('final line')")))
    finished = cluster.job("kept")
    finished.wait("Succeeded")
    finished.wait_logs(0, "final line")
    version = cluster.get("dtj", "kept")["metadata"]["resourceVersion"]
    cluster.kubectl("annotate", "pod", "kept-0", "poke=1")  # This watch event requires no change.
    # Pod events arrive in order. Once the operator has seen a later pod finish, it has handled this event.
    cluster.apply(job("later", command=python("print('done')")))
    cluster.job("later").wait("Succeeded")
    assert cluster.get("pod", "kept-0")["metadata"]["annotations"]["poke"] == "1"
    assert cluster.get("dtj", "kept")["metadata"]["resourceVersion"] == version


def test_pods_are_restricted_and_deleted_with_the_job(cluster: Cluster) -> None:
    cluster.apply(
        job("safe", command=python("import time; time.sleep(600)"), workers=2, checkpoint={"volume": {"size": "64Mi"}})
    )
    safe = cluster.job("safe")
    safe.wait("Running")  # The namespace enforces the restricted standard, so the pod complies with it.
    assert safe.sh(0, "id -u").strip() != "0"
    assert safe.sh(0, "ls /var/run/secrets/kubernetes.io 2>/dev/null || echo none").strip() == "none"
    assert "Permission denied" in safe.sh(0, "touch /x 2>&1 || true")
    pod = cluster.get("pod", "safe-0")
    assert pod["metadata"]["ownerReferences"][0]["kind"] == "DistTrainJob"
    shm = next(v for v in pod["spec"]["volumes"] if v.get("emptyDir", {}).get("medium") == "Memory")
    assert shm["emptyDir"]["sizeLimit"]

    cluster.kubectl("delete", "dtj", "safe", "--timeout=60s", timeout=90)
    cluster.until("pods gone", lambda: not cluster.pods("safe"))
    cluster.until("service gone", lambda: cluster.get("service", "safe") is None)
    assert cluster.get("pvc", "safe-checkpoints") is not None
