"""A worker hangs on a bad link: one packet in twenty is lost, and each is late. That is slow, and nobody's death."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from dev.cluster import local, network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.paths import current_paths

from support.harness.cluster import Cluster, Job, job
from support.harness.lossy_network import Detour, network_of

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

DELAY, LOSS = 0.050, 0.05
STEPS = 30
"""Enough for a hundred lost packets."""


@pytest.fixture
def worsen() -> Iterator[Callable[[Job, int], Detour]]:
    if not local.node_names(current_paths()):
        pytest.skip("the local cluster is needed: elsewhere nobody can reach a pod's link")
    made: list[Detour] = []

    def way_of(train: Job, worker: int) -> Detour:
        pod = train.pods()[f"{train.name}-{worker}"]
        node = network.NAMESPACES / NodeNet(node_number(pod["spec"]["nodeName"])).namespace
        made.append(Detour(network_of(pod["metadata"]["uid"]), str(node), pod["status"]["podIP"], DELAY, LOSS))
        return made[-1]

    yield way_of
    for detour in made:
        detour.close()


@pytest.mark.more
def test_a_worker_whose_packets_are_late_and_lost_is_not_taken_for_dead(
    cluster: Cluster, worsen: Callable[[Job, int], Detour]
) -> None:
    cluster.apply(
        job("far", workers=2, args=["--epochs", "100000"], checkpoint={"volume": {"size": "64Mi"}, "everySteps": 20})
    )
    train = cluster.job("far")
    train.wait_checkpoint(20)
    before, way = train.uids(), worsen(train, 1)
    train.wait_step(train.status["progress"]["step"] + STEPS, timeout=240)
    status = train.status
    assert way.lost > 20 and way.carried > 10 * way.lost
    assert (status["incarnation"], status.get("recovery", {}).get("count", 0)) == (1, 0), status["recovery"]
    assert train.uids() == before and status["workers"]["active"] == 2
    cluster.kubectl("delete", "dtj", "far", "--wait=false")
