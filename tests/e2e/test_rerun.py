"""Tests a job that is deleted and submitted again under the same name."""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import Cluster, Job, job, python

pytestmark = pytest.mark.cluster

VOLUME = {"volume": {"size": "64Mi"}, "everySteps": 20}


def resubmit(cluster: Cluster, lr: str, **checkpoint: str) -> Job:
    cluster.kubectl("delete", "dtj", "again", "--ignore-not-found", "--timeout=60s", timeout=90)
    cluster.until("the old pods are gone", lambda: not cluster.pods("again"))
    args = ["--epochs", "4", "--width", "8", "--lr", lr]
    cluster.apply(job("again", args=args, checkpoint=VOLUME | checkpoint))
    return cluster.job("again")


@pytest.mark.more
def test_rerun_with_changed_args(cluster: Cluster) -> None:
    again = resubmit(cluster, "0.00001")
    again.wait("Succeeded")
    old_accuracy = again.status["progress"]["metrics"]["accuracy"]
    image_id = again.pods()["again-0"]["status"]["containerStatuses"][0]["imageID"]

    failed = resubmit(cluster, "0.01").wait("Failed")
    assert failed["reason"] == "RunChanged" and "[--lr 0.00001] and now have [--lr 0.01]" in failed["message"]
    assert again.status["incarnation"] == 1

    assert resubmit(cluster, "0.01", resume="Never").wait("Succeeded")["reason"] == "WorkersFinished"
    assert again.status["progress"]["metrics"]["accuracy"] > old_accuracy + 0.3
    assert again.status["recovery"]["restoreReason"] == "StartedFresh"

    assert resubmit(cluster, "0.01").wait("Succeeded")["reason"] == "NothingToTrain"
    assert again.status["checkpoint"]["inheritedPath"] == "/checkpoints/again/checkpoints/step-00000060"

    code = (
        "import glob, json; (path, *_) = glob.glob('/checkpoints/again/previous/*/run.json'); "
        "print('record', json.dumps(json.load(open(path))))"
    )
    cluster.apply(
        job(
            "inspect",
            command=python(code),
            checkpoint={"volume": {"claimName": "again-checkpoints", "wholeClaim": True}},
        )
    )
    cluster.job("inspect").wait("Succeeded")
    record = json.loads(cluster.job("inspect").wait_logs(0, "record {").split("record ")[-1].splitlines()[0])
    assert record["args"][-1] == "0.00001"
    assert record["image_digest"].startswith("sha256:") and image_id.endswith(record["image_digest"])
