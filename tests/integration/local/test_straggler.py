"""A lasting straggler is moved once. The move needs a minute of slow steps."""

from __future__ import annotations

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, find_warning, reference_digests

pytestmark = pytest.mark.torch


def test_slow_pod_is_replaced(tmp_path):
    command = ["python", SCRIPTS / "slow_rank.py", "--slow"]
    with LocalRun(tmp_path, command, workers=2, snapshot_steps=20, recovery={"resumeLoops": True}) as run:
        assert run.wait_until(lambda: run.warning("Straggler"))["message"].startswith("rank 1 on job-1")
        job = run.wait()
    status = job["status"]
    last = status["recovery"]["last"]
    assert (status["state"], status["incarnation"]) == ("Succeeded", 2)
    assert (last["class"], last["rank"], last["lostSteps"]) == ("Straggler", 1, 0)
    assert run.digests == reference_digests("slow_rank.py")
    assert not find_warning(job, "Straggler")
    assert last["verdict"] == "Pod"
