"""State that a forward pass changes survives the loss of either rank and of their pod."""

from __future__ import annotations

import re

import pytest

from tests.support.gpu.jobs import build_gpu_environment
from tests.support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, assert_restored, run_reference

pytestmark = pytest.mark.torch
RESTORES = ["resuming at step 3", "resuming at step 6", "restored from step 9"]


def list_restores(log):
    return re.findall(r"(?:resuming at|restored from) step \d+", log)


def read_last_steps(log):
    return dict(re.findall(r"counts rank=(\d) (.*)", log))


@pytest.mark.more
@pytest.mark.parametrize(
    ("device", "loop", "counts"),
    [
        pytest.param("gpu", "lightning", "[12, 12, 12, 12]", id="gpu"),
        # FSDP drops what a forward pass writes to a gathered parameter.
        pytest.param("cpu", "fsdp", "[12, 12, 1, 12]", id="fsdp"),
    ],
)
def test_every_kind_of_state_is_restored(tmp_path, device, loop, counts):
    """`e2e/test_clients.py` has the same kinds of state on CPUs, for every client."""
    env = {} if device == "cpu" else build_gpu_environment()
    command = ["python", SCRIPTS / "forward_state.py", loop]
    spec = {"checkpoint": {"everySteps": 3, "async": False}, **ONE_POD}
    with LocalRun(tmp_path / "faults", command, env={"FAULTS": str(tmp_path)} | env, snapshot_steps=1, **spec) as run:
        job = run.wait()

    assert job["status"]["state"] == "Succeeded"
    assert list_restores(run.log) == RESTORES
    assert [line.partition(" loss")[0] for line in read_last_steps(run.log).values()] == [counts] * 2
    assert read_last_steps(run.log) == read_last_steps(run_reference("forward_state.py", loop, env=env))
    assert_restored(job, repeated_steps=0)
