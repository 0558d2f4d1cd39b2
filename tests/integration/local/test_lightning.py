"""Unchanged Lightning scripts under `disttrain run --local`, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
)

pytestmark = pytest.mark.torch

VARIANTS = "lightning_variants.py"
FAIL_ON_HANG = {"onReason": "Hang", "action": "Fail"}


def list_restores(run: LocalRun) -> list[str]:
    """Return each resume that rank zero has logged, as in "memory 25" or "checkpoint 20"."""
    found = re.findall(r"resuming at step (\d+) from a snapshot in memory|restored from step (\d+)", run.log)
    return [f"memory {memory}" if memory else f"checkpoint {stored}" for memory, stored in found]


def run_variant(folder: Path, variant: str, faults: str, repeated_steps: int, **spec):
    """Run a variant with faults, check its result against plain torchrun, and return the run and the job's status."""
    command = ["python", SCRIPTS / VARIANTS, "--output-dir", OUT, "--variant", variant]
    recovery = {"budget": {"failures": 20}, "rules": [FAIL_ON_HANG]}
    with LocalRun(folder, command, env={"FAULTS": faults}, workers=2, recovery=recovery, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert "not saved" not in run.log
    assert set(re.findall(r"fault: (\S+)", run.log)) == set(faults.split())
    assert run.digests == reference_digests(VARIANTS, "--variant", variant)
    assert_restored(run.job, repeated_steps=repeated_steps)
    return run, status


def test_steps_since_the_snapshot_are_repeated(tmp_path):
    """The second failure comes after the script has saved step 30 and deleted an older file, which it does again."""
    run, status = run_variant(tmp_path, "epochs", "1:forward:18 0:forward:30", snapshot_steps=4, repeated_steps=2 + 2)
    assert list_restores(run) == ["memory 16", "memory 28"]
    recovery = status["recovery"]["last"]
    assert (recovery["source"], recovery["restoredStep"], recovery["lostSteps"]) == ("memory", 28, 2)
    assert recovery["method"] == "Memory" and recovery["recoverSeconds"] > 0

    assert status["instrumentation"]["integration"] == "Lightning"
    progress, checkpoint = status["progress"], status["checkpoint"]["lastCommitted"]
    assert (progress["step"], progress["totalSteps"], progress["epoch"]) == (50, 80, 4)
    assert checkpoint["step"] == run.curves.checkpoints[-1].step == 50
    assert {"manifest.json", "model.ckpt"} <= {path.name for path in Path(checkpoint["path"]).iterdir()}
    losses = run.curves.series["loss"]
    assert losses[0][0] <= 18
    assert losses[-1] == (50, pytest.approx(progress["loss"]))


@pytest.mark.release
def test_old_version_restarts_from_memory(tmp_path):
    packages = {"PYTHONPATH": f"{ensure_overlay('lightning-2.5')}{os.pathsep}{build_environment()['PYTHONPATH']}"}
    command = ["python", SCRIPTS / VARIANTS, "--output-dir", OUT, "--variant", "epochs"]
    with LocalRun(
        tmp_path, command, env={"FAULTS": "0:forward:4 1:update:17", **packages}, workers=2, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]

    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests(VARIANTS, "--variant", "epochs", env=packages)
    assert list_restores(run) == ["memory 4", "memory 16"]
    assert status["recovery"]["last"]["method"] == "Memory"
    assert_restored(run.job, repeated_steps=0)
