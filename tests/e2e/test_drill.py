"""`disttrain drill` on the real cluster: the program as a person calls it, a job that is really hit, and its recovery."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

ENDLESS = ["--epochs", "100000"]
"""Every drill needs a job that still trains, and some of them take a minute."""
FAR = 800
"""Steps: the job's speed is known by then, also on a fast machine."""


def drill(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "disttrain.cli.main", "drill", *words, "--yes", "-n", cluster.namespace,
         "--kubeconfig", str(cluster.kubeconfig)],
        capture_output=True, text=True, timeout=300, check=False, env=dict(os.environ) | {"NO_COLOR": "1"},
    )  # fmt: skip


@pytest.mark.more
def test_a_rank_and_a_pod_are_hit_and_the_table_says_what_the_job_does(cluster: Cluster) -> None:
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 10}
    cluster.apply(job("drilled", workers=2, args=ENDLESS, checkpoint=checkpoint))
    train = cluster.job("drilled")
    train.wait_checkpoint(10)
    before = train.uids()

    step = str(train.status["progress"]["step"] + FAR)
    killed = drill(cluster, "drilled", "--fault", "kill-rank", "--rank", "1", "--at-step", step, "--timeout", "90")
    assert killed.returncode == 0, killed.stderr + cluster.story()
    last = train.status["recovery"]["last"]
    assert last["class"] == "Signal" and last["rank"] == 1 and train.uids() == before
    row = rf"^kill-rank +rank 1 in drilled-1 +{step} +Signal +\d+\.\d\d s +\d+\.\d\d s "
    assert re.search(row, killed.stdout, re.M), f"it strikes at the very step: {killed.stdout}"

    deleted = drill(cluster, "drilled", "--fault", "kill-pod", "--worker", "1", "--timeout", "120")
    assert deleted.returncode == 0, deleted.stderr + cluster.story()
    assert re.search(r"^kill-pod +drilled-1 +\d+ +PodLost ", deleted.stdout, re.M)
    assert train.status["recovery"]["count"] == 2 and train.uids()["drilled-1"] != before["drilled-1"]

    nowhere = drill(cluster, "drilled", "--fault", "kill-rank", "--rank", "9")
    assert nowhere.returncode == 2 and "rank 9 of job drilled was not found in any running worker" in nowhere.stderr
    cluster.kubectl("delete", "dtj", "drilled", "--wait=false")


@pytest.mark.more
@pytest.mark.disruptive
def test_every_other_fault_is_made_noticed_and_recovered_from(cluster: Cluster) -> None:
    """On a volume of the job's own, of which the API says as much as it has: else a full disk would be everybody's."""
    volume = {"size": "24Mi", "storageClassName": "disttrain-sized"}
    cluster.apply(job("worn", workers=2, args=ENDLESS, checkpoint={"volume": volume, "everySteps": 10}))
    train = cluster.job("worn")
    train.wait_checkpoint(10)
    expected = {
        "stop-rank": r"^stop-rank +rank \d in worn-\d +\d+ +Hang ",
        "evict": r"^evict +worn-1 +\d+ +Node +\d+\.\d\d s +\d+\.\d\d s +survivor +0 ",
        "partition": r"^partition +worn-1 +\d+ +Node +\d+\.\d\d s +\d+\.\d\d s +survivor +0 ",
        "kill-operator": r"^kill-operator ",
        "fill-disk": r"^fill-disk +/checkpoints/worn from worn-\d +\d+ +DiskFull ",
    }
    for fault, row in expected.items():
        made = drill(cluster, "worn", "--fault", fault, "--timeout", "120")
        assert made.returncode == 0, f"{fault}: {made.stdout}{made.stderr}{cluster.story()}"
        assert re.search(row, made.stdout, re.M), made.stdout
    assert train.status["recovery"]["count"] == 3, "the operator and the disk cost no recovery"
    cluster.kubectl("delete", "dtj", "worn", "--wait=false")


def test_a_job_brings_its_own_faults_and_its_status_tells_how_each_went(cluster: Cluster) -> None:
    plan = [
        {"fault": "kill-rank", "rank": 1, "atStep": 100},
        {"fault": "kill-pod", "rank": 1, "atStep": 200},
        {"fault": "stop-rank", "rank": 0, "atStep": 300},
    ]
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 10}
    cluster.apply(job("planned", workers=2, args=ENDLESS, checkpoint=checkpoint, drill=plan))
    train = cluster.job("planned")
    cluster.until(
        "all three", lambda: [d["recovered"] for d in train.status.get("drills", [])] == [True] * len(plan), timeout=240
    )
    rank, pod, stopped = train.status["drills"]
    assert (rank["class"], rank["where"], rank["lostSteps"]) == ("Signal", "rank 1 in planned-1", 0)
    assert 100 <= rank["step"] < 200
    assert (pod["class"], pod["where"], pod["source"]) == ("PodLost", "planned-1", "survivor") and pod["step"] >= 200
    assert stopped["class"] == "Hang" and 300 <= stopped["step"] < 400, "a busy machine strikes a few steps late"
    assert train.status["recovery"]["count"] == len(plan) and "nodeFailures" not in train.status["recovery"]
    cluster.kubectl("delete", "dtj", "planned", "--wait=false")
