"""The integration of docs/development/extending.md, whose framework the runtime does not know."""

from __future__ import annotations

import pytest

from support.harness.local_run import LocalRun, find_condition, reference_digests, with_fault

pytestmark = [pytest.mark.torch, pytest.mark.more]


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


@pytest.mark.timeout(900)
def test_32_ranks_survive_killed_rank_and_lost_pod(tmp_path):
    """The reference is the same job without faults, because each of torchrun's ranks would import torch."""
    spec = {"workers": 4, "processesPerWorker": 8}
    command = with_fault("kill", 13, 4, "toy_integration.py")
    with LocalRun(tmp_path / "faults", command, env={"STEP_SECONDS": "0.6"}, snapshot_steps=1, **spec) as run:
        run.wait_for_step(7, timeout=400)
        recoveries = [run.status["recovery"]["last"]]
        run.kill_worker(0)
        job = run.wait(timeout=400)
    recoveries.append(job["status"]["recovery"]["last"])
    print(*recoveries, sep="\n")
    with LocalRun(
        tmp_path / "reference", with_fault("none", 0, 0, "toy_integration.py"), snapshot_steps=1, **spec
    ) as reference:
        reference.wait(timeout=400)

    assert job["status"]["state"] == "Succeeded"
    assert recoveries[0] != recoveries[1]
    assert [(recovery["method"], recovery["lostSteps"] <= 1) for recovery in recoveries] == [("Memory", True)] * 2
    assert len(run.digests) == 32
    assert run.digests == reference.digests
