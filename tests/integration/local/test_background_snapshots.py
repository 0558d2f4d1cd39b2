"""A loop recovers from a snapshot that was copied in the background, and ends with torchrun's weights."""

from __future__ import annotations

import re

import pytest

from support.harness.local_run import OUT, SCRIPTS, LocalRun, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "large_states.py"


def test_kill(tmp_path):
    command = ["python", SCRIPT, "--output-dir", OUT, "loop"]
    spec = {"recovery": {"resumeLoops": True}, "checkpoint": {"everySteps": 1000}}
    with LocalRun(tmp_path, command, workers=2, env={"FAULT": "kill"}, snapshot_steps=5, **spec) as run:
        snapshot = run.wait_until(lambda: run.status.get("recovery", {}).get("snapshot"))
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests(SCRIPT, "loop") and "blockingReason" not in snapshot
    (step,) = map(int, re.findall(r"resuming at step (\d+) from a snapshot in memory", run.log))
    assert step in (15, 20), "a discarded copy would be followed by a snapshot at another step"
    assert run.condition("RecoveryExact")["status"] == "True"
