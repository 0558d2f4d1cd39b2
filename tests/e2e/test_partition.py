"""Tests that a job survives the partition of a node, and that the returning node is fenced. This needs two nodes."""

from __future__ import annotations

import json
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from dev import install
from dev.cluster import local, network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.paths import current_paths
from support.harness import commits as fencing
from support.harness.cluster import Cluster, Job, create_endless_job, job, python
from support.harness.leader import find_node_without_leader

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.timeout(600)]

OBSERVATION_SECONDS = 10.0
"""How long training continues after the partition heals, to give a stale worker the chance to commit."""


@pytest.fixture
def node_network(system: Cluster) -> Iterator[NodeNet]:
    """Return the network of a node that does not run the leading operator, and heal it afterwards."""
    if len(local.node_names(current_paths())) < 2:
        pytest.skip("two nodes of the local cluster are needed: make cluster-up NODES=2")
    net = NodeNet(node_number(find_node_without_leader(system)))
    yield net
    network.heal(net)


def create_elastic_job(cluster: Cluster, name: str) -> Job:
    """Create an elastic job with one worker on each node and a minimum of one, and wait until both train."""
    same_job = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"disttrain.dev/job": name}}}
    anti_affinity = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": same_job}]}
    train = create_endless_job(
        cluster, name, {"affinity": {"podAntiAffinity": anti_affinity}},
        workers=2, elastic={"minWorkers": 1, "maxWorkers": 2}, recovery={"snapshotEverySteps": 1},
        checkpoint={"volume": {"size": "256Mi"}, "everySteps": 10, "keep": 1000},  # Keep every checkpoint.
    )  # fmt: skip
    train.wait_checkpoint(10)
    # If one pod is late, the job starts without it.
    cluster.until(f"{name} trains on both nodes", lambda: both_active(train.status))
    return train


def move_rank_zero_to(train: Job, node: str) -> None:
    """Move rank 0, which writes the checkpoints, to this node.

    If it runs elsewhere, its pod is deleted. The other worker then becomes rank 0, and the new pod joins after it.
    """
    before = train.status
    leader = f"{train.name}-{(before.get('members') or [0])[0]}"
    if train.pods()[leader]["spec"]["nodeName"] == node:
        return
    train.cluster.kubectl("delete", "pod", leader, "--wait=false")

    def both_train() -> bool:
        status = train.status
        return status["incarnation"] > before["incarnation"] and both_active(status)

    train.cluster.until(f"{train.name} has rank 0 on {node}", both_train)
    leader = f"{train.name}-{train.status['members'][0]}"
    assert train.pods()[leader]["spec"]["nodeName"] == node


def both_active(status: dict) -> bool:  # type: ignore[type-arg]
    return status["workers"].get("active") == 2 and status["state"] == "Running"


def has_recovered(status: dict, before: dict) -> bool:  # type: ignore[type-arg]
    """The status lags, so a step beyond that of `before` could still be one of the old incarnation."""
    return status["incarnation"] > before["incarnation"] and "recoverSeconds" in status["recovery"]["last"]


def run_python(train: Job, worker: int, script: str, *args: str) -> str:
    """Run a Python script in a worker, with the job's directory as its first argument, and return its output."""
    return train.sh(worker, shlex.join(["python", "-c", script, f"/checkpoints/{train.name}", *args]))


@pytest.mark.more
def test_partitioned_node_is_fenced_and_rejoins(cluster: Cluster, node_network: NodeNet) -> None:
    train = create_elastic_job(cluster, "split")
    move_rank_zero_to(train, node_network.name)
    train.wait_step(train.wait_step(1) + 20)  # The last worker to join must have the state.
    lost = {name for name, pod in train.pods().items() if pod["spec"]["nodeName"] == node_network.name}
    assert len(lost) == 1, "the scheduler has put one worker on each node"
    remaining = next(int(name.rpartition("-")[2]) for name in train.pods() if name not in lost)
    stale_owner = json.loads(run_python(train, remaining, fencing.READ_FENCE_SCRIPT))
    commits: dict[int, set[tuple[int, str]]] = {}

    def until(what: str, condition: Callable[[dict], bool]) -> None:  # type: ignore[type-arg]
        def check() -> bool:
            status = train.status
            last = status["checkpoint"]["lastCommitted"]
            commits.setdefault(last["step"], set()).add((last["incarnation"], last["digest"]))
            return condition(status)

        cluster.until(what, check, timeout=120, every=0.1)

    before = train.status
    network.partition(node_network)
    until("a new step on the remaining node", lambda s: has_recovered(s, before))
    assert {f["node"] for f in train.status["recovery"]["nodeFailures"]} == {node_network.name}
    assert train.status.get("attempts", 0) == 0, "a node failure is not charged to the job"
    network.heal(node_network)
    until("both train together again", both_active)
    healed_step, end = train.status["checkpoint"]["lastCommitted"]["step"], time.monotonic() + OBSERVATION_SECONDS
    until(
        "training continues",
        lambda s: time.monotonic() > end and s["checkpoint"]["lastCommitted"]["step"] > healed_step,
    )
    refused = run_python(train, remaining, fencing.STALE_COMMIT_SCRIPT, json.dumps(stale_owner))
    assert refused.startswith("refused: ") and "was overtaken" in refused, "the partitioned rank 0 must be fenced"
    on_disk = fencing.parse_commits(run_python(train, remaining, fencing.LIST_COMMITS_SCRIPT))
    assert len(on_disk) > 1 and not list(fencing.find_late_commits(on_disk))
    for commit in on_disk:
        commits.setdefault(commit.step, set()).add((commit.incarnation, commit.digest))
    duplicates = {step: writers for step, writers in commits.items() if len(writers) > 1}
    assert not duplicates, "a step is committed by one incarnation only, in the status and on the volume"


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


@pytest.mark.more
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
        time.sleep(3 * OBSERVATION_SECONDS)
    finally:
        change_rule("-D")
    cluster.until("the agent is back", lambda: train.status["workers"].get("active") == workers)
    assert train.status["incarnation"] == 1 and train.uids() == before
    cluster.kubectl("delete", "dtj", "eval", "--wait=false")
