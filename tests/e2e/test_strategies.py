"""Trains a task whose mesh spans two pods, kills one rank, and checks that the job recovers once and learns.

tests/integration/gloo/strategies covers the other methods and their combinations.
"""

from __future__ import annotations

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, job

pytestmark = pytest.mark.cluster

STEPS = 60
STRATEGY = {"parallelism": {"pipeline": {"stages": 2, "schedule": "1f1b", "microbatches": 4}, "shard": "full"}}


def test_sharded_pipeline_recovers_and_learns(cluster: Cluster) -> None:
    cluster.apply(
        job(
            "train", args=["--epochs", "4"], strategy=STRATEGY, workers=2, processesPerWorker=2,
            recovery=SLOW_HANG_DETECTION | {"snapshotEverySteps": 1},
            checkpoint={"volume": {"size": "64Mi"}, "everySteps": 20},
        )
    )  # fmt: skip
    train = cluster.job("train")
    train.kill_rank(3, worker=1)
    train.wait("Succeeded")

    status = train.status
    last, progress = status["recovery"]["last"], status["progress"]
    assert (status["recovery"]["count"], status["incarnation"]) == (1, 2), last
    assert (last["class"], last["rank"], last["pod"], last["source"]) == ("Signal", 3, "train-1", "memory")
    assert 0 < last["restoredStep"] < STEPS and last["lostSteps"] <= 1
    assert progress["step"] == progress["totalSteps"] == STEPS
    assert progress["metrics"]["accuracy"] >= 0.4  # Random guessing scores 0.1.
