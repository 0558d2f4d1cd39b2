"""Each client recovers from a snapshot that was copied in the background, and ends with torchrun's weights."""

from __future__ import annotations

import os
import re

import pytest

from dev.overlays import ensure_overlay
from tests.support.cases import more
from tests.support.harness.local_run import OUT, SCRIPTS, LocalRun, build_environment, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "large_states.py"


def run_job(folder, kind, fault):
    """Return the job, the step from which it has continued, and the status of its snapshots before the fault."""
    env = {}
    if kind == "zero":
        env["PYTHONPATH"] = os.pathsep.join([build_environment()["PYTHONPATH"], str(ensure_overlay("deepspeed"))])
    command = ["python", SCRIPT, "--output-dir", OUT, kind]
    spec = {"recovery": {"resumeLoops": kind == "loop"}, "checkpoint": {"everySteps": 1000}}
    with LocalRun(folder, command, workers=2, env=env | {"FAULT": fault}, snapshot_steps=5, **spec) as run:
        snapshot = run.wait_until(lambda: run.status.get("recovery", {}).get("snapshot"))
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests(SCRIPT, kind, env=env) and "blockingReason" not in snapshot
    (step,) = map(int, re.findall(r"resuming at step (\d+) from a snapshot in memory", run.log))
    return run, step


@pytest.mark.parametrize("kind", ["loop", *more("lightning", "zero")])
def test_kill(tmp_path, kind):
    run, step = run_job(tmp_path, kind, "kill")
    assert step in (15, 20), "a discarded copy would be followed by a snapshot at another step"
    assert run.condition("RecoveryExact")["status"] == "True"


@pytest.mark.more
def test_damaged_state_gets_no_snapshot(tmp_path):
    run, step = run_job(tmp_path, "protect", "flip")
    assert step == 15 and "Divergence" in run.log
