"""A lasting straggler is moved once. Each move needs a minute of slow steps."""

from __future__ import annotations

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, find_warning, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.timeout(900)]


def start(folder, slow, **recovery):
    command = ["python", SCRIPTS / "slow_rank.py", f"--slow={slow}"]
    return LocalRun(folder, command, workers=2, snapshot_steps=20, recovery=recovery)


def run_with_one_move(folder, slow):
    with start(folder, slow, resumeLoops=True) as run:
        assert run.wait_until(lambda: run.warning("Straggler"))["message"].startswith("rank 1 on job-1")
        job = run.wait(600)
    status = job["status"]
    last = status["recovery"]["last"]
    assert (status["state"], status["incarnation"]) == ("Succeeded", 2)
    assert (last["class"], last["rank"], last["lostSteps"]) == ("Straggler", 1, 0)
    assert run.digests == reference_digests("slow_rank.py")
    return job


def test_slow_pod_is_replaced(tmp_path):
    job = run_with_one_move(tmp_path, "process")
    assert not find_warning(job, "Straggler")
    assert job["status"]["recovery"]["last"]["verdict"] == "Pod"


@pytest.mark.more
def test_observed_script_gets_the_warning(tmp_path):
    with start(tmp_path, "rank") as run:
        assert run.wait_until(lambda: run.warning("Straggler"))["message"].startswith("rank 1 on job-1")
        assert run.status["instrumentation"]["integration"] == "Script"
        assert [times["rank"] for times in run.status["progress"]["stepTimes"]] == [0, 1]
