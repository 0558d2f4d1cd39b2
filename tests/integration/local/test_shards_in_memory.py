"""An unchanged Trainer script with FSDP2 restarts from the memory of its pods."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, assert_restored, reference_digests

pytestmark = pytest.mark.torch

SCRIPT = SCRIPTS / "fsdp_faults.py"


def recover(
    folder: Path, faults: str, *arguments: str, repeated_steps: int, **spec: Any
) -> list[tuple[str, str, int, int]]:
    """Check that the job ends with the undisturbed weights, and return the main facts of each recovery."""
    with LocalRun(folder, ["python", SCRIPT, *arguments], env={"FAULTS": faults}, workers=2, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests(SCRIPT, *arguments, ranks=2 * spec.get("processesPerWorker", 1))
    assert_restored(run.job, repeated_steps=repeated_steps)
    recoveries = [*status["recovery"].get("history", ()), status["recovery"]["last"]]
    return [(each["method"], each["source"], each["restoredStep"], each["lostSteps"]) for each in recoveries]


def test_killed_rank_and_lost_pod(tmp_path: Path) -> None:
    """An evaluation leaves the model gathered before each snapshot and each restore.

    At the first fault, the other rank is blocked. It has nothing to save, so it must not use its grace period.
    """
    faults = "1:0:7:block 1:1:7:rank 2:0:14:pod"
    template = {"spec": {"terminationGracePeriodSeconds": 3600}}
    recoveries = recover(tmp_path, faults, "--gathered", snapshot_steps=4, template=template, repeated_steps=3 + 2)
    assert recoveries == [("Memory", "memory", 4, 3), ("Memory", "memory", 12, 2)]


def test_shards_of_restored_step_are_written_once(tmp_path: Path) -> None:
    assert recover(tmp_path, "1:1:13:pod", snapshot_steps=7, repeated_steps=3) == [("Memory", "memory", 10, 3)]
    (path,) = tmp_path.glob("job/checkpoints/*/step-00000010/manifest.json")
    manifest = json.loads(path.read_bytes())
    assert manifest["incarnation"] == 2
    assert {f"optimizer_0/__{rank}_0.distcp" for rank in range(2)} <= {file["name"] for file in manifest["files"]}
    assert (tmp_path / "job/writes.log").read_text().split() == ["checkpoint-10", "checkpoint-20"]


def test_hybrid_sharding_restarts_from_snapshots(tmp_path: Path) -> None:
    recoveries = recover(
        tmp_path, "1:3:7:rank 2:0:14:pod", "--hybrid", processesPerWorker=2, snapshot_steps=1, repeated_steps=0
    )
    assert recoveries == [("Memory", "memory", 7, 0), ("Memory", "memory", 14, 0)]
