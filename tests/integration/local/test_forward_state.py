"""State that a forward pass changes survives the loss of either rank and of their pod."""

from __future__ import annotations

import re

import pytest

from support.gpu.jobs import build_gpu_environment
from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, assert_restored, run_reference
from support.scenarios.loops import assert_forward_state

pytestmark = pytest.mark.torch
RESTORES = ["resuming at step 3", "resuming at step 6", "restored from step 9"]


def list_restores(log):
    return re.findall(r"(?:resuming at|restored from) step \d+", log)


@pytest.mark.more
def test_every_kind_of_state_is_restored(tmp_path):
    """`e2e/test_clients.py` has the same kinds of state on CPUs, for every client."""
    env = build_gpu_environment()
    command = ["python", SCRIPTS / "forward_state.py", "lightning"]
    faults = {"FAULTS": str(tmp_path), "KILLS_POD": "1"}
    spec = {"checkpoint": {"everySteps": 3, "async": False}, **ONE_POD}
    with LocalRun(tmp_path / "faults", command, env=faults | env, snapshot_steps=1, **spec) as run:
        job = run.wait()

    assert job["status"]["state"] == "Succeeded"
    assert list_restores(run.log) == RESTORES
    assert_forward_state(run.log, run_reference("forward_state.py", "lightning", env=env), [12, 12, 12, 12])
    assert_restored(job, repeated_steps=0)
