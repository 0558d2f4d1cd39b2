"""A script that cannot restore any of its checkpoints, under `disttrain run --local`."""

from __future__ import annotations

import pytest

from support.harness.local_run import SCRIPTS, LocalRun

pytestmark = pytest.mark.torch


@pytest.mark.more
def test_job_tries_each_checkpoint_and_then_fails(tmp_path):
    command = ["python", SCRIPTS / "hf_lossy_load.py"]
    recovery = {"budget": {"failures": 1}, "fromMemory": False}  # Only the kill may count.
    with LocalRun(
        tmp_path, command, workers=1, checkpoint={"everySteps": 2}, recovery=recovery, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]

    assert status["state"] == "Failed"
    message = next(condition["message"] for condition in status["conditions"] if condition["type"] == "Failed")
    assert "--checkpoint-resume Always" in message
    assert "bias" in message
    assert "checkpoint skipped: step 4: it was rejected after loading" in run.log
    assert len(list(run.job_dir.glob("checkpoints/*/step-*"))) == 2
