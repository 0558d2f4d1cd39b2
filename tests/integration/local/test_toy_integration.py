"""The integration of docs/development/extending.md, whose framework the runtime does not know."""

from __future__ import annotations

import pytest

from support.harness.local_run import LocalRun, find_condition, reference_digests, with_fault

pytestmark = pytest.mark.torch


def test_killed_rank_ends_with_weights_of_torchrun(tmp_path):
    command = with_fault("kill", 1, 13, "toy_integration.py")
    spec = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": 7}}
    with LocalRun(
        tmp_path, command, env={"STEP_SECONDS": "0.1"}, snapshot_steps=11, **spec
    ) as run:  # Commits run in the background.
        job = run.wait()

    assert job["status"]["state"] == "Succeeded"
    assert job["status"]["instrumentation"]["integration"] == "Toy"
    assert "resuming at step 11 from a snapshot" in run.log
    exact = find_condition(job, "RecoveryExact")
    assert exact["status"] == "Unknown"
    assert "the data position and the other state that the integration restores itself" in exact["message"]
    assert run.digests == reference_digests("toy_integration.py")
