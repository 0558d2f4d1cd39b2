"""Tests that each fold keeps one run in MLflow, Weights & Biases and TensorBoard when ranks are lost."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import SCRIPTS, LocalRun, build_environment

pytestmark = pytest.mark.torch

FAULTS = ("0:2:1:SIGKILL", "0:5:0:SIGKILL", "1:3:0:SIGTERM")
"""Rank zero loses its peer, is killed, and is stopped together with the other rank."""


@pytest.mark.parametrize(
    ("framework", "workers"),
    [("loop", 1), *(pytest.param(name, 2, marks=pytest.mark.release) for name in ("trainer", "lightning"))],
)
def test_each_fold_has_one_run(tmp_path: Path, framework: str, workers: int) -> None:
    env = {
        "PYTHONPATH": f"{ensure_overlay('trackers')}{os.pathsep}{build_environment()['PYTHONPATH']}",
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri(),
        "WANDB_ERROR_REPORTING": "false",
        "WANDB_MODE": "offline",
    }
    command = ["python", SCRIPTS / "tracked_folds.py", framework, *FAULTS]
    with LocalRun(tmp_path, command, workers=workers, env=env, snapshot_steps=1) as run:
        status = run.wait()["status"]
    assert (status["state"], status["recovery"]["count"]) == ("Succeeded", workers + 1)
    assert "mlflow runs: FINISHED FINISHED\n" in run.log
    assert len({path.name for path in tmp_path.rglob("run-*.wandb")}) == 2
    events = list(tmp_path.rglob("events.out.tfevents.*"))
    assert len({path.parent for path in events}) == 2
    assert "runs is off" not in run.log
