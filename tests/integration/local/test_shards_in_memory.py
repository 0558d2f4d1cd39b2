"""An unchanged Trainer script with FSDP2 restarts from the memory of its pods."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, assert_restored, reference_digests

pytestmark = pytest.mark.torch

SCRIPT = SCRIPTS / "fsdp_faults.py"
SNAPSHOTS = {"snapshotEverySteps": 4}


def recover(folder: Path, faults: str, *arguments: str, **spec: Any) -> list[tuple[str, str, int, int]]:
    """Check that the job ends with the undisturbed weights, and return the main facts of each recovery."""
    with LocalRun(folder, ["python", SCRIPT, *arguments], env={"FAULTS": faults}, workers=2, **spec) as run:
        status = run.wait(300)["status"]
    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests(SCRIPT, *arguments, ranks=2 * spec.get("processesPerWorker", 1))
    assert_restored(run.job)
    recoveries = [*status["recovery"].get("history", ()), status["recovery"]["last"]]
    return [(each["method"], each["source"], each["restoredStep"], each["lostSteps"]) for each in recoveries]


def test_full_sharding_restarts_from_snapshots(tmp_path: Path) -> None:
    recoveries = recover(tmp_path, "1:1:7:rank 2:0:14:pod", recovery=SNAPSHOTS)
    assert recoveries == [("Memory", "memory", 4, 3), ("Memory", "memory", 12, 2)]


@pytest.mark.more
def test_blocked_rank_does_not_use_grace_period(tmp_path: Path) -> None:
    template = {"spec": {"terminationGracePeriodSeconds": 3600}}
    assert recover(tmp_path, "1:0:7:block 1:1:7:rank", recovery=SNAPSHOTS, template=template) == [
        ("Memory", "memory", 4, 3)
    ]


@pytest.mark.more
def test_hybrid_sharding_restarts_from_snapshots(tmp_path: Path) -> None:
    recoveries = recover(tmp_path, "1:3:7:rank 2:0:14:pod", "--hybrid", processesPerWorker=2)
    assert recoveries == [("Memory", "memory", 7, 0), ("Memory", "memory", 14, 0)]


@pytest.mark.more
def test_damaged_snapshot_falls_back_to_checkpoint(tmp_path: Path) -> None:
    assert recover(tmp_path, "1:1:18:damage", recovery=SNAPSHOTS) == [("Checkpoint", "volume", 10, 8)]
