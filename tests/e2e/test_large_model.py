"""Under one memory limit, a model is too large for all-reduce, and trains with sharding despite a killed pod.

The weights take 0.8 GB, so with AdamW a replica has 3.2 GB of state. The four pods may use 11 GiB together.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from support.harness.cluster import Cluster, Job, job

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.disruptive, pytest.mark.timeout(1500)]

SOURCE = Path(__file__).parents[1] / "support" / "tasks" / "large_model.py"
WORKERS, STEPS, SAVED_EVERY = 4, 12, 4
RESOURCES = {"requests": {"memory": "256Mi"}, "limits": {"memory": "2816Mi"}}


def start(cluster: Cluster, name: str, recovery: dict[str, Any], **spec: Any) -> Job:
    code = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}}
    cluster.apply(
        code | {"data": {SOURCE.name: SOURCE.read_text()}},
        job(
            name, entrypoint="large_model:build", args=["--layers=48", "--adam=true", f"--steps={STEPS}"],
            source={"configMap": {"name": "code"}}, workers=WORKERS, resources=RESOURCES, sharedMemory="16Mi",
            checkpoint={"volume": {"size": "8Gi"}, "everySteps": SAVED_EVERY, "keep": 1},
            recovery={"hangTimeoutSeconds": 180, **recovery}, **spec,
        ),
    )  # fmt: skip
    return cluster.job(name)


def test_only_sharded_job_fits_into_memory(cluster: Cluster) -> None:
    replicated = start(cluster, "replicated", {"budget": {"failures": 0}})
    failed = replicated.wait("Failed", timeout=400)
    assert replicated.status["recovery"]["last"]["class"] == "OutOfMemory", failed
    cluster.kubectl("delete", "dtj", "replicated")
    cluster.until("the pods of the replicated job are gone", lambda: not replicated.pods())

    sharded = start(cluster, "sharded", {"fromMemory": False}, strategy={"parallelism": {"shard": "full"}})
    try:
        saved = sharded.wait_checkpoint(SAVED_EVERY, timeout=400)["step"]
        before = sharded.uids()
        cluster.kubectl("delete", "pod", "sharded-2", "--force", "--grace-period=0")
        sharded.wait("Succeeded", timeout=600)
        status, after = sharded.status, sharded.uids()
    finally:
        cluster.kubectl("delete", "dtj", "sharded", "--wait=false")
    last = status["recovery"]["last"]
    assert status["recovery"]["count"] == 1 and last["class"] != "OutOfMemory", last
    assert last["source"] == "volume" and saved <= last["restoredStep"] < STEPS, last
    assert [pod for pod, uid in after.items() if before[pod] != uid] == ["sharded-2"]
    assert status["progress"]["step"] == status["checkpoint"]["lastCommitted"]["step"] == STEPS
