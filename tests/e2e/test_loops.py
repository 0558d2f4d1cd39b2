"""Tests that a DDP script without checkpoint code survives every kind of loss with `resumeLoops`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

WITH_FAULT = Path(__file__).parents[1] / "support" / "scripts" / "with_fault.py"
STEPS = 2400
SCRIPT = """
import hashlib, os, sys, time
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

torch.set_num_threads(1)
dist.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(480, 8)
data = TensorDataset(points, points.sum(1, keepdim=True).sin())
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 32), nn.Dropout(0.2), nn.Linear(32, 1)))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 80)
loader = DataLoader(data, 8, sampler=DistributedSampler(data))
torch.manual_seed(1 + dist.get_rank())
for epoch in range(80):
    loader.sampler.set_epoch(epoch)
    for inputs, targets in loader:
        time.sleep(0 if os.path.exists(sys.argv[1]) else 0.4)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    scheduler.step()
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
print(f"digest={hashlib.sha256(weights).hexdigest()[:16]};", flush=True)
dist.destroy_process_group()
"""
"""Trains slowly until the path in its argument exists, so that no fault can come too late."""
FAST = "/checkpoints/train/fast"
CODE = {
    "volumes": [{"name": "code", "configMap": {"name": "code"}}],
    "volumeMounts": [{"name": "code", "mountPath": "/code"}],
}


def run_torchrun(cluster: Cluster) -> str:
    """Return the output of the script under plain torchrun, in a pod of the same image whose agent knows nothing."""
    cluster.apply(job("reference", workers=1, command=["sleep", "1200"], **CODE))
    reference = cluster.job("reference")
    cluster.until("the pod runs", lambda: [p for p in reference.pods().values() if p["status"]["phase"] == "Running"])
    return reference.sh(0, "python -m torch.distributed.run --standalone --nproc-per-node=2 /code/train.py /", 400)


@pytest.mark.more
@pytest.mark.disruptive
def test_loop_survives_kill_drain_and_loss_of_all_pods(cluster: Cluster) -> None:
    if len(cluster.kubectl("get", "nodes", "-o", "name").stdout.split()) < 2:
        pytest.skip("two nodes are needed: make cluster-up NODES=2")
    files = {"train.py": SCRIPT, "with_fault.py": WITH_FAULT.read_text()}
    cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files})
    spec = {
        "command": ["python", "/code/with_fault.py", "kill", "1", "35", "/code/train.py", FAST],
        "workers": 2,
        "recovery": {"resumeLoops": True, "snapshotEverySteps": 10},
        "checkpoint": {"volume": {"size": "256Mi"}, "everySteps": 25},
        "template": {"spec": {"terminationGracePeriodSeconds": 120}},
    }
    cluster.apply(job("train", **spec, **CODE))
    train = cluster.job("train")
    killed = train.wait_recovery(0)
    assert (killed["class"], killed["method"], killed["restoredStep"]) == ("Signal", "Memory", 30)

    train.drain(1)
    drained = train.wait_recovery(1)
    assert (drained["class"], drained["method"], drained["lostSteps"]) == ("Node", "Memory", 0)

    count = train.status["recovery"]["count"]
    cluster.kubectl("delete", "pod", *train.pods(), "--force", "--grace-period=0", "--ignore-not-found")
    lost = train.wait_recovery(count)
    assert lost["source"] == "volume" and 25 <= lost["restoredStep"] < STEPS

    members = train.status["members"]
    train.sh(members[0], f"touch {FAST}")
    train.wait("Succeeded", timeout=400)
    assert (train.status["instrumentation"]["integration"], train.status["progress"]["step"]) == ("Loop", STEPS)
    assert train.condition("RecoveryExact")["reason"] in ("ChecksPassed", "NoRepeatedSteps")
    logs = "".join(train.wait_logs(member, "digest=") for member in members)
    expected = set(re.findall(r"digest=(\w+);", run_torchrun(cluster)))
    assert len(expected) == 1 and set(re.findall(r"digest=(\w+);", logs)) == expected


@pytest.mark.more
def test_from_memory_cannot_be_changed(cluster: Cluster) -> None:
    cluster.apply(job("plain", command=["python", "train.py"], suspend=True))
    changed = job("plain", command=["python", "train.py"], suspend=True, recovery={"fromMemory": False})
    assert "fromMemory" in cluster.refused(changed)
