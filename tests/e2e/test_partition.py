"""A node is cut off or loses its power while a job trains on it: the rest goes on, and what comes back can do no harm. Two real
nodes."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import pytest
from dev.access import REPOSITORY
from dev.cluster import cgroups, local, network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.command import run
from dev.cluster.paths import current_paths
from dev.cluster.render import CGROUP_ROOT

from benchmarks import commits as on_volume
from support.harness.cluster import Cluster, Job, job

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.timeout(600)]

AFTERWARDS_SECONDS = 10.0
"""Of common training behind the healing, in which a zombie could do harm."""


@pytest.fixture
def cable(system: Cluster) -> Iterator[NodeNet]:
    """Of the node without the leading operator: what an operator does that is cut off itself is the lease's story."""
    leader = system.get("lease", "disttrain")
    assert leader is not None
    holder = leader["spec"]["holderIdentity"]
    pods = {p["metadata"]["name"]: p["spec"]["nodeName"] for p in system.list("pods")}
    there = next(node for pod, node in pods.items() if holder.startswith(pod))
    names = local.node_names(current_paths())
    if len(names) < 2:
        pytest.skip("two nodes of the local cluster are needed: make cluster-up NODES=2")
    net = NodeNet(node_number(next(name for name in names if name != there)))
    yield net
    network.heal(net)


def elastic(cluster: Cluster, name: str) -> Job:
    """One worker on each node, and one is enough to go on."""
    alike = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"disttrain.dev/job": name}}}
    apart = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": alike}]}
    cluster.apply(
        job(
            name, workers=2, args=["--epochs", "100000"], elastic={"minWorkers": 1, "maxWorkers": 2},
            podTemplate={"affinity": {"podAntiAffinity": apart}},
            checkpoint={"volume": {"size": "256Mi"}, "everySteps": 20, "keep": 1000},  # all of them
        )
    )  # fmt: skip
    return cluster.job(name)


def lead_from(train: Job, node: str) -> None:
    """Rank 0 writes the checkpoints, so it shall be the one that is cut off. Who is lost gives its place away, and comes back behind the others."""
    before = train.status
    leader = f"{train.name}-{(before.get('members') or [0])[0]}"
    if train.pods()[leader]["spec"]["nodeName"] == node:
        return
    train.cluster.kubectl("delete", "pod", leader, "--wait=false")

    def both_train() -> bool:
        status = train.status
        return status["incarnation"] > before["incarnation"] and both_active(status)

    train.cluster.until(f"{train.name} is led from {node}", both_train, timeout=180)
    leader = f"{train.name}-{train.status['members'][0]}"
    assert train.pods()[leader]["spec"]["nodeName"] == node


def both_active(status: dict) -> bool:  # type: ignore[type-arg]
    return status["workers"].get("active") == 2 and status["state"] == "Running"


def python(train: Job, worker: int, script: str, *args: str) -> str:
    """What a script prints in a worker, where the volume is."""
    return train.sh(worker, shlex.join(["python", "-c", script, f"/checkpoints/{train.name}", *args]))


def test_the_rest_trains_on_without_a_node_that_is_cut_off_and_takes_it_back(cluster: Cluster, cable: NodeNet) -> None:
    train = elastic(cluster, "split")
    train.wait_checkpoint(20)
    lead_from(train, cable.name)
    lost = {name for name, pod in train.pods().items() if pod["spec"]["nodeName"] == cable.name}
    assert len(lost) == 1, "the scheduler has put one worker on each node"
    here = next(int(name.rpartition("-")[2]) for name in train.pods() if name not in lost)
    zombie = json.loads(python(train, here, on_volume.OWNER))
    commits: dict[int, set[tuple[int, str]]] = {}

    def until(what: str, true: Callable[[dict], bool]) -> None:  # type: ignore[type-arg]
        def look() -> bool:
            status = train.status
            last = status["checkpoint"]["lastCommitted"]
            commits.setdefault(last["step"], set()).add((last["incarnation"], last["digest"]))
            return true(status)

        cluster.until(what, look, timeout=120, every=0.1)

    before = train.status
    network.partition(cable)
    until(
        "a new step of the rest",
        lambda s: s["incarnation"] > before["incarnation"] and s["progress"]["step"] > before["progress"]["step"],
    )
    assert {f["node"] for f in train.status["recovery"]["nodeFailures"]} == {cable.name}
    assert train.status.get("attempts", 0) == 0, "a node's death is not the job's fault"
    network.heal(cable)
    until("both train together again", both_active)
    whole, end = train.status["checkpoint"]["lastCommitted"]["step"], time.monotonic() + AFTERWARDS_SECONDS
    until("training goes on", lambda s: time.monotonic() > end and s["checkpoint"]["lastCommitted"]["step"] > whole)
    refused = python(train, here, on_volume.LATE, json.dumps(zombie))
    assert refused.startswith("refused: ") and "was overtaken" in refused, (
        "whoever led on the other side cannot commit any more"
    )
    found = on_volume.read(python(train, here, on_volume.READ))
    assert len(found) > 1 and not list(on_volume.late(found))
    for commit in found:
        commits.setdefault(commit.step, set()).add((commit.incarnation, commit.digest))
    twice = {step: who for step, who in commits.items() if len(who) > 1}
    assert not twice, "a step is committed by one incarnation only, in the status and on the volume"


def power_off(net: NodeNet) -> None:
    """Nobody hears a last word: all that runs on the node is gone, its containers and their runtime, the kubelet, the proxy."""
    network.partition(net)
    for pid in run(["ip", "netns", "pids", net.namespace]).split():  # first who would start the containers again
        run(["kill", "-KILL", pid], check=False)
    cgroups.kill(f"{CGROUP_ROOT}/{net.name}")


def power_on() -> None:
    """It has its disk: the runtime and the kubelet know what ran there, and find it dead."""
    nodes = str(len(local.node_names(current_paths())))
    subprocess.run(
        [sys.executable, "-m", "dev.cluster", "up", "--nodes", nodes], cwd=REPOSITORY, check=True, timeout=300
    )


@pytest.fixture
def powered(cable: NodeNet) -> Iterator[NodeNet]:
    """Whatever becomes of the story."""
    yield cable
    network.heal(cable)
    power_on()


@pytest.mark.more
def test_a_node_that_reboots_is_done_without_and_taken_back(cluster: Cluster, powered: NodeNet) -> None:
    train = elastic(cluster, "rebooted")
    train.wait_checkpoint(20)
    pods, before = train.pods(), train.status
    (lost,) = (name for name, pod in pods.items() if pod["spec"]["nodeName"] == powered.name)
    power_off(powered)

    def goes_on() -> bool:
        status = train.status
        later = status["incarnation"] > before["incarnation"]
        return later and status["progress"]["step"] > before["progress"]["step"]

    cluster.until("a new step of the rest", goes_on, timeout=120)
    last = train.status["recovery"]["last"]
    assert (last["class"], last["node"], last["source"], last["lostSteps"]) == ("Node", powered.name, "survivor", 0)
    network.heal(powered)
    power_on()

    def whole() -> bool:
        status = train.status
        return status["workers"].get("active") == 2 and status["state"] == "Running"

    cluster.until("both train together again", whole, timeout=180)
    train.wait_step(train.status["progress"]["step"] + 20)
    assert train.status.get("attempts", 0) == 0, "a node's death is not the job's fault"
    uids = train.uids()
    assert pods[lost]["metadata"]["uid"] not in uids.values(), "what ran there is not taken up again"
    cluster.kubectl("delete", "dtj", "rebooted", "--wait=false")
