"""Tests that a worker on a link with 5 % packet loss and added latency is not treated as failed."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from dev.cluster import local, network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.paths import current_paths
from support.harness.cluster import Cluster, Job, job
from support.harness.lossy_network import LossyLink, find_network_namespace

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

DELAY, LOSS = 0.050, 0.05
STEPS = 30
"""Enough steps to lose about a hundred packets."""


@pytest.fixture
def degrade_link() -> Iterator[Callable[[Job, int], LossyLink]]:
    if not local.node_names(current_paths()):
        pytest.skip("requires access to the pods of the local cluster")
    links: list[LossyLink] = []

    def degrade(train: Job, worker: int) -> LossyLink:
        pod = train.pods()[f"{train.name}-{worker}"]
        node = network.NAMESPACES / NodeNet(node_number(pod["spec"]["nodeName"])).namespace
        links.append(
            LossyLink(find_network_namespace(pod["metadata"]["uid"]), str(node), pod["status"]["podIP"], DELAY, LOSS)
        )
        return links[-1]

    yield degrade
    for link in links:
        link.close()


@pytest.mark.more
def test_lossy_link_causes_no_recovery(cluster: Cluster, degrade_link: Callable[[Job, int], LossyLink]) -> None:
    cluster.apply(
        job("far", workers=2, args=["--epochs", "100000"], checkpoint={"volume": {"size": "64Mi"}, "everySteps": 20})
    )
    train = cluster.job("far")
    train.wait_checkpoint(20)
    before, link = train.uids(), degrade_link(train, 1)
    train.wait_step(train.status["progress"]["step"] + STEPS)
    status = train.status
    assert link.lost > 20 and link.forwarded > 10 * link.lost
    assert (status["incarnation"], status.get("recovery", {}).get("count", 0)) == (1, 0), status["recovery"]
    assert train.uids() == before and status["workers"]["active"] == 2
    cluster.kubectl("delete", "dtj", "far", "--wait=false")
