"""Tests `disttrain tune` with real jobs, including a restart of the tuner and of the operator during a search."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

TRIALS = 3
STEPS_PER_EPOCH = 15
EPOCHS = 100
"""1,500 steps, or about 15 s, which is long enough to interrupt."""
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
@pytest.mark.disruptive
def test_search_survives_tuner_and_operator_restart(cluster: Cluster, system: Cluster, tmp_path: Path) -> None:
    rates = {"lr": {"low": 0.001, "high": 0.01, "log": True}}
    # No trial is pruned.
    file = write_search(tmp_path, "tuned", EPOCHS, 100, trials=TRIALS, parallel=2, parameters=rates)
    first = start_tuner(cluster, file)
    try:
        cluster.until("two trials", lambda: set(get_job_uids(cluster)) == {"tuned-0", "tuned-1"})
        cluster.job("tuned-0").wait("Running")
        assert first.poll() is None, "it has other trials to start"
    finally:
        first.kill()
        _, stderr = first.communicate()
    assert first.returncode == -signal.SIGKILL, stderr
    started = get_job_uids(cluster)
    assert set(started) == {"tuned-0", "tuned-1"}, stderr

    second = start_tuner(cluster, file)
    system.kubectl("delete", "pod", "-l", "app.kubernetes.io/name=disttrain", "--grace-period=0", "--force")
    table = wait_for_table(cluster, second)

    header, *rows = (line.split() for line in table.splitlines())
    assert header == ["TRIAL", "STATE", "ACCURACY", "lr", "JOB"]
    assert [row[1] for row in rows] == ["best"] + ["complete"] * (TRIALS - 1), table
    assert sorted(row[0] for row in rows) == [str(n) for n in range(TRIALS)]
    final_uids = get_job_uids(cluster)
    assert set(final_uids) == {f"tuned-{n}" for n in range(TRIALS)}
    assert {name: final_uids[name] for name in started} == started, "running trials are not restarted"
    reached = {row[4]: float(row[2]) for row in rows}
    for name, accuracy in reached.items():
        trial = cluster.job(name)
        trial.wait("Succeeded")
        progress = trial.status["progress"]
        assert progress["step"] == EPOCHS * STEPS_PER_EPOCH
        assert accuracy == pytest.approx(progress["metrics"]["accuracy"], rel=1e-5), "the value is the job's own"
        assert trial.status["incarnation"] == 1, "the restarts do not affect the trials"
    assert reached[rows[0][4]] == max(reached.values()) > 0.5, "random guessing gives 0.1"

    assert wait_for_table(cluster, start_tuner(cluster, file)) == table, "a finished search only prints its result"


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
