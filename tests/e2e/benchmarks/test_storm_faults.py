"""Tests that one job recovers from a series of the storm benchmark's faults."""

from __future__ import annotations

import pytest

from benchmarks.recovery.faults import inject_fault
from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive]

EXPECTED = {
    "kill-rank": {"class": "Signal"},
    "kill-pod": {"class": "PodLost"},
    "stop-rank": {"class": "Hang"},
    "evict": {"class": "Node", "source": "memory", "lost_steps": 0},
    "partition": {"class": "Node", "source": "memory"},
    "kill-operator": {},
    "fill-disk": {"class": "DiskFull"},
}


@pytest.mark.usefixtures("system")
def test_job_recovers_from_each_fault(cluster: Cluster) -> None:
    """The job needs a volume with an enforced size, because fill-disk refuses a shared file system."""
    checkpoint = {"volume": {"size": "24Mi", "storageClassName": "disttrain-sized"}, "everySteps": 10}
    cluster.apply(job("faults", workers=2, args=["--epochs", "100000"], checkpoint=checkpoint))
    train = cluster.job("faults")
    train.wait_checkpoint(10)
    for fault, expected in EXPECTED.items():
        train.wait("Running")
        pod = f"faults-{train.status['members'][-1]}"  # An evicted pod hands over to a pod of another name.
        result = inject_fault(train, fault, pod)
        assert result["recovered"] and result.items() >= expected.items(), f"{fault}: {result}\n{cluster.describe()}"
    assert train.status["recovery"]["count"] == 5, "kill-operator and fill-disk cause no recovery"
    cluster.kubectl("delete", "dtj", "faults", "--wait=false")
