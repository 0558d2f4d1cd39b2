"""Lightning's ModelParallelStrategy recovers from memory and from checkpoints, and ends with torchrun's weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from disttrain.sdk.errors import BadInput
from disttrain.sdk.export import FolderSource, export_model
from support.harness.local_run import OUT, SCRIPTS, LocalRun, assert_restored, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "sharded_lightning.py"


def recover(folder: Path, faults: str, *arguments: str, repeated_steps: int) -> list[dict[str, Any]]:
    """Check that the job ends with the undisturbed weights, and return its recoveries."""
    command = ["python", SCRIPT, "--output-dir", OUT, *arguments]
    spec = {"checkpoint": {"everySteps": 10}}
    with LocalRun(folder, command, env={"FAULTS": faults}, workers=2, snapshot_steps=5, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert "not saved" not in run.log
    assert run.digests == reference_digests(SCRIPT, *arguments)
    assert_restored(run.job, repeated_steps=repeated_steps)
    assert run.condition("RecoveryExact")["status"] == run.condition("Recoverable")["status"] == "True"
    return [*status["recovery"].get("history", ()), status["recovery"]["last"]]


def list_restores(recoveries: list[dict[str, Any]]) -> list[tuple[str, int]]:
    return [(each["method"], each["restoredStep"]) for each in recoveries]


def test_loss_of_all_pods_and_of_one(tmp_path: Path) -> None:
    arguments = ("--tensor=2", "--one-file", "--loader-workers=1")
    recoveries = recover(tmp_path, "1:all:13:pod 2:0:18:pod", *arguments, repeated_steps=3 + 3)
    assert list_restores(recoveries) == [("Checkpoint", 10), ("Memory", 15)]
    with pytest.raises(BadInput, match="format of Lightning"):
        export_model(FolderSource(tmp_path / "job"), tmp_path / "model")
