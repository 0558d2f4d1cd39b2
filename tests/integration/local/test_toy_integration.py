"""The integration of docs/guides/integrations.md, whose framework the runtime does not know."""

from __future__ import annotations

import pytest

from tests.support.harness.local_run import LocalRun, find_condition, reference_digests, with_fault

pytestmark = [pytest.mark.torch, pytest.mark.more]


@pytest.mark.parametrize("ranks", [2, 1], ids=["survivor", "checkpoint"])
def test_killed_rank_ends_with_weights_of_torchrun(tmp_path, ranks):
    command = with_fault("kill", ranks - 1, 13, "toy_integration.py")
    spec = {"workers": 1, "processesPerWorker": ranks, "checkpoint": {"everySteps": 5}}
    with LocalRun(tmp_path, command, env={"STEP_SECONDS": "0.1"}, **spec) as run:  # Commits run in the background.
        job = run.wait()

    assert job["status"]["state"] == "Succeeded"
    assert job["status"]["instrumentation"]["integration"] == "Toy"
    assert ("with the state of a surviving" in run.log) == (ranks == 2)
    exact = find_condition(job, "RecoveryExact")
    assert exact["status"] == "Unknown"
    assert "the data position and the other state that the integration restores itself" in exact["message"]
    assert len(run.digests) == ranks
    assert run.digests == reference_digests("toy_integration.py", ranks=ranks)
