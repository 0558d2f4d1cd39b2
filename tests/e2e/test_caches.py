"""Tests that a replacement pod does not download a model again."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, job

pytestmark = pytest.mark.cluster

SCRIPT = """
import os, time, torch
is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
if is_first:
    torch.save({"weight": torch.full((3,), 7.0)}, "/tmp/model.pt")
weight = torch.hub.load_state_dict_from_url("file:///tmp/model.pt")["weight"]
print("loaded", weight.tolist(), flush=True)
optimizer = torch.optim.SGD([weight.requires_grad_()], 0.1)
while is_first:
    weight.sum().backward()
    optimizer.step()
    time.sleep(0.2)
"""
"""Only the first pod has the source of the download."""


def test_new_pod_gets_model_cache(cluster: Cluster) -> None:
    cluster.apply(job("train", workers=1, command=["python", "-c", SCRIPT], checkpoint={"volume": {"size": "1Gi"}}))
    train = cluster.job("train")
    train.wait_logs(0, "copied", timeout=240)
    cluster.kubectl("delete", "pod", "train-0", "--force", "--grace-period=0")
    train.wait("Succeeded", timeout=240)
    train.wait_logs(0, "restored", "loaded [7.0, 7.0, 7.0]")
