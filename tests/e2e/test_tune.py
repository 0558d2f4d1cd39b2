"""Tests `disttrain tune` with real jobs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

TUNER_SECONDS = 400
"""Enough for two rounds of trials on a busy machine. Pod startup takes most of that time."""


def write_search(folder: Path, name: str, epochs: int, every: int, **fields: object) -> Path:
    """Write a search file with one worker per trial, and return its path."""
    trial = job("named-by-the-tuner", args=["--epochs", str(epochs)], evaluation={"everySteps": every})
    file = folder / "tune.yaml"
    file.write_text(yaml.safe_dump({"name": name, "metric": "accuracy", "mode": "max", "job": trial} | fields))
    return file


def start_tuner(cluster: Cluster, file: Path) -> subprocess.Popen[str]:
    """Start the tuner, which stores its study next to the search file."""
    return subprocess.Popen(
        [sys.executable, "-m", "disttrain.cli.main", "tune", "-f", str(file),
         "--study", str(file.with_suffix(".study")),
         "-n", cluster.namespace, "--kubeconfig", str(cluster.kubeconfig)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=dict(os.environ) | {"NO_COLOR": "1"},
    )  # fmt: skip


def wait_for_table(cluster: Cluster, process: subprocess.Popen[str]) -> str:
    """Wait for the tuner to succeed, and return its result table."""
    try:
        out, err = process.communicate(timeout=TUNER_SECONDS)
    finally:
        process.kill()
    assert process.returncode == 0, err + cluster.describe()
    return out


def get_job_uids(cluster: Cluster) -> dict[str, str]:
    return {j["metadata"]["name"]: j["metadata"]["uid"] for j in cluster.list("dtj")}


@pytest.mark.more
def test_poor_trial_is_pruned(cluster: Cluster, tmp_path: Path) -> None:
    """With this seed, the good learning rate is tried first and the poor one second."""
    rates = {"lr": {"choices": [0.01, 1e-7]}}
    file = write_search(
        tmp_path, "pruned", 150, 20, trials=2, seed=10, parameters=rates, prune={"startupTrials": 1, "warmupSteps": 40}
    )
    table = wait_for_table(cluster, start_tuner(cluster, file))
    _, best, poor = (line.split() for line in table.splitlines())
    assert (best[0], best[1], best[3]) == ("0", "best", "0.01"), table
    assert (poor[0], poor[1]) == ("1", "pruned"), table
    assert set(get_job_uids(cluster)) >= {"pruned-0"} and "pruned-1" not in get_job_uids(cluster), "its job is gone"
