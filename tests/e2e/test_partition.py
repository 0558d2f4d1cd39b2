"""Tests that a pod keeps its place while only the operator cannot reach it. This needs two nodes."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from dev import install
from dev.cluster import local, network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.paths import current_paths
from support.harness.cluster import Cluster, job, python
from support.harness.leader import find_node_without_leader

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive]

CUT_OFF_SECONDS = 30.0
"""Several times the silence after which the operator replaces a pod that its peers cannot reach."""


@pytest.fixture
def node_network(system: Cluster) -> Iterator[NodeNet]:
    """Return the network of a node that does not run the leading operator, and heal it afterwards."""
    if len(local.node_names(current_paths())) < 2:
        pytest.skip("two nodes of the local cluster are needed: make cluster-up NODES=2")
    net = NodeNet(node_number(find_node_without_leader(system)))
    yield net
    network.heal(net)


EVALUATION = """\
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(20):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    time.sleep(0.1)
while os.environ["NODE"] == os.environ["EVALUATING_NODE"]:
    print("evaluating", flush=True)
    time.sleep(1)
dist.barrier()
"""


def test_evaluating_pod_that_loses_the_operator_is_kept(
    cluster: Cluster, system: Cluster, node_network: NodeNet
) -> None:
    same_job = {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": {"disttrain.dev/job": "eval"}},
    }
    affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [same_job]}}
    env = [
        {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        {"name": "EVALUATING_NODE", "value": node_network.name},
    ]
    workers = len(local.node_names(current_paths()))
    cluster.apply(
        job("eval", command=python(EVALUATION), workers=workers, env=env, template={"spec": {"affinity": affinity}})
    )
    train = cluster.job("eval")
    train.wait("Running")
    (name,) = (name for name, pod in train.pods().items() if pod["spec"]["nodeName"] == node_network.name)
    cluster.until("the evaluation has begun", lambda: "evaluating" in cluster.read_log(name))
    before = train.uids()
    address = replace(system, namespace=install.NAMESPACE).get("service", "disttrain-stream")["spec"]["clusterIP"]

    def change_rule(action: str) -> None:
        rule = ["iptables", "-t", "raw", action, "PREROUTING", "-d", address, "-j", "DROP"]
        subprocess.run([*network.inside(node_network.namespace), *rule], check=True)

    change_rule("-A")
    try:
        cluster.until("the agent is cut off", lambda: "not connected to the operator" in cluster.read_log(name))
        time.sleep(CUT_OFF_SECONDS)
    finally:
        change_rule("-D")
    cluster.until("the agent is back", lambda: train.status["workers"].get("active") == workers)
    assert train.status["incarnation"] == 1 and train.uids() == before
    cluster.kubectl("delete", "dtj", "eval", "--wait=false")
