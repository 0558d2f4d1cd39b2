"""Jobs that end well before their last step, say why, and leave on the volume what a person comes for."""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import Cluster, job, python

pytestmark = pytest.mark.cluster

LOOK = """
import json
from pathlib import Path
there = Path("/checkpoints/enough")
steps = sorted(int(d.name.removeprefix("step-")) for d in there.glob("checkpoints/step-*"))
lines = map(json.loads, (there / "metrics.jsonl").read_text().splitlines())
boards = sum(f.stat().st_size for f in there.glob("tensorboard/**/events.out.tfevents*"))
print("found", json.dumps([steps, [line["step"] for line in lines if "evaluation" in line], boards]))
"""


def test_a_job_that_gains_nothing_more_ends_and_its_best_model_stays(cluster: Cluster) -> None:
    """Least is best, and accuracy rises: the first evaluation remains the best."""
    evaluation = {"everySteps": 20, "metric": "accuracy", "mode": "min", "earlyStop": {"patience": 2}}
    checkpoint = {"volume": {"size": "64Mi"}, "everySteps": 10, "keep": 1}
    cluster.apply(job("enough", processesPerWorker=2, evaluation=evaluation, checkpoint=checkpoint))
    enough = cluster.job("enough")
    assert enough.wait("Succeeded", timeout=180)["reason"] == "EarlyStop"
    progress = enough.status["progress"]
    assert (progress["step"], progress["best"]["step"]) == (60, 20)
    assert progress["best"]["value"] < progress["metrics"]["accuracy"]
    cluster.apply(job("look", command=python(LOOK), checkpoint={"volume": {"claimName": "enough-checkpoints"}}))
    cluster.job("look").wait("Succeeded")
    said = cluster.job("look").wait_logs(0, "found [")
    steps, evaluated, board_bytes = json.loads(said.split("found ")[-1].splitlines()[0])
    assert (steps, evaluated) == ([20, 60], [20, 40, 60]) and board_bytes > 0


@pytest.mark.more
def test_a_private_job_ends_before_it_spends_more_than_it_may(cluster: Cluster) -> None:
    privacy = {"noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5, "targetEpsilon": 3}
    volume = {"volume": {"size": "64Mi"}}
    cluster.apply(job("spent", processesPerWorker=2, strategy={"privacy": privacy}, checkpoint=volume))
    assert cluster.job("spent").wait("Succeeded", timeout=180)["reason"] == "TargetEpsilonReached"
    assert 2.9 < cluster.job("spent").status["progress"]["metrics"]["epsilon"] <= 3
