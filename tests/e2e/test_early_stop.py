"""Tests jobs that succeed before their last step: the reason in the status, and what remains on the volume."""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import Cluster, job, python

pytestmark = pytest.mark.cluster

INSPECT_VOLUME = """
import json
from pathlib import Path
job_dir = Path("/checkpoints/enough")
steps = sorted(int(d.name.removeprefix("step-")) for d in job_dir.glob("checkpoints/step-*"))
lines = map(json.loads, (job_dir / "logs/history.jsonl").read_text().splitlines())
event_bytes = sum(f.stat().st_size for f in job_dir.glob("tensorboard/**/events.out.tfevents*"))
print("found", json.dumps([steps, [line["step"] for line in lines if line["kind"] == "evaluation"], event_bytes]))
"""


@pytest.mark.more
def test_early_stop_keeps_best_checkpoint(cluster: Cluster) -> None:
    """The mode is `min` and accuracy rises, so the first evaluation remains the best."""
    evaluation = {"everySteps": 20, "metric": "accuracy", "mode": "min", "earlyStop": {"patience": 2}}
    checkpoint = {"volume": {"size": "64Mi"}, "everySteps": 10, "keep": 1}
    cluster.apply(job("enough", processesPerWorker=2, evaluation=evaluation, checkpoint=checkpoint))
    train = cluster.job("enough")
    assert train.wait("Succeeded")["reason"] == "EarlyStop"
    progress = train.status["progress"]
    assert (progress["step"], progress["best"]["step"]) == (60, 20)
    assert progress["best"]["value"] < progress["metrics"]["accuracy"]
    cluster.apply(
        job(
            "inspect",
            command=python(INSPECT_VOLUME),
            checkpoint={"volume": {"claimName": "enough-checkpoints", "wholeClaim": True}},
        )
    )
    cluster.job("inspect").wait("Succeeded")
    log = cluster.job("inspect").wait_logs(0, "found [")
    steps, evaluated, tensorboard_bytes = json.loads(log.split("found ")[-1].splitlines()[0])
    assert (steps, evaluated) == ([20, 60], [20, 40, 60]) and tensorboard_bytes > 0


@pytest.mark.more
def test_job_stops_at_target_epsilon(cluster: Cluster) -> None:
    privacy = {"noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5, "targetEpsilon": 3}
    volume = {"volume": {"size": "64Mi"}}
    cluster.apply(job("spent", processesPerWorker=2, strategy={"privacy": privacy}, checkpoint=volume))
    assert cluster.job("spent").wait("Succeeded")["reason"] == "TargetEpsilonReached"
    assert 2.9 < cluster.job("spent").status["progress"]["metrics"]["epsilon"] <= 3
