"""Tests `disttrain drill` against real jobs."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

ENDLESS = ["--epochs", "100000"]
"""Every drill needs a job that is still training, and some drills take a minute."""
LEAD_STEPS = 800
"""How far ahead a fault is scheduled. The job's speed is known by then, even on a fast machine."""


def run_drill(cluster: Cluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "disttrain.cli.main", "drill", *arguments, "--yes", "-n", cluster.namespace,
         "--kubeconfig", str(cluster.kubeconfig)],
        capture_output=True, text=True, timeout=300, check=False, env=dict(os.environ) | {"NO_COLOR": "1"},
    )  # fmt: skip


@pytest.mark.more
def test_kill_rank_and_kill_pod(cluster: Cluster) -> None:
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 10}
    cluster.apply(job("drilled", workers=2, args=ENDLESS, checkpoint=checkpoint))
    train = cluster.job("drilled")
    train.wait_checkpoint(10)
    before = train.uids()

    step = str(train.status["progress"]["step"] + LEAD_STEPS)
    killed = run_drill(cluster, "drilled", "--fault", "kill-rank", "--rank", "1", "--at-step", step, "--timeout", "90")
    assert killed.returncode == 0, killed.stderr + cluster.describe()
    last = train.status["recovery"]["last"]
    assert last["class"] == "Signal" and last["rank"] == 1 and train.uids() == before
    row = rf"^kill-rank +rank 1 in drilled-1 +{step} +Signal +\d+\.\d\d s +\d+\.\d\d s "
    assert re.search(row, killed.stdout, re.M), f"the fault must hit the exact step: {killed.stdout}"

    deleted = run_drill(cluster, "drilled", "--fault", "kill-pod", "--worker", "1", "--timeout", "120")
    assert deleted.returncode == 0, deleted.stderr + cluster.describe()
    assert re.search(r"^kill-pod +drilled-1 +\d+ +PodLost ", deleted.stdout, re.M)
    assert train.status["recovery"]["count"] == 2 and train.uids()["drilled-1"] != before["drilled-1"]

    missing = run_drill(cluster, "drilled", "--fault", "kill-rank", "--rank", "9")
    assert missing.returncode == 2 and "rank 9 of job drilled was not found in any running worker" in missing.stderr
    cluster.kubectl("delete", "dtj", "drilled", "--wait=false")


@pytest.mark.more
@pytest.mark.disruptive
def test_remaining_faults(cluster: Cluster) -> None:
    """The job needs a volume with an enforced size, because fill-disk refuses a shared file system."""
    volume = {"size": "24Mi", "storageClassName": "disttrain-sized"}
    cluster.apply(job("faults", workers=2, args=ENDLESS, checkpoint={"volume": volume, "everySteps": 10}))
    train = cluster.job("faults")
    train.wait_checkpoint(10)
    expected = {
        "stop-rank": r"^stop-rank +rank \d in faults-\d +\d+ +Hang ",
        "evict": r"^evict +{pod} +\d+ +Node +\d+\.\d\d s +\d+\.\d\d s +survivor +0 ",
        "partition": r"^partition +{pod} +\d+ +Node +\d+\.\d\d s +\d+\.\d\d s +survivor +0 ",
        "kill-operator": r"^kill-operator ",
        "fill-disk": r"^fill-disk +/checkpoints/faults from faults-\d +\d+ +DiskFull ",
    }
    for fault, row in expected.items():
        # The default target is the last member. An evicted one hands over to a pod of another name.
        pod = f"faults-{train.status['members'][-1]}"
        result = run_drill(cluster, "faults", "--fault", fault, "--timeout", "120")
        assert result.returncode == 0, f"{fault}: {result.stdout}{result.stderr}{cluster.describe()}"
        assert re.search(row.format(pod=pod), result.stdout, re.M), result.stdout
    assert train.status["recovery"]["count"] == 3, "kill-operator and fill-disk cause no recovery"
    cluster.kubectl("delete", "dtj", "faults", "--wait=false")
