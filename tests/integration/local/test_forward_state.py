"""State that a forward pass changes survives the loss of either rank and of their pod, under each kind of loop."""

from __future__ import annotations

import re

import pytest

from tests.support.cases import more
from tests.support.gpu.jobs import build_gpu_environment
from tests.support.harness.local_run import SCRIPTS, LocalRun, assert_restored, run_reference

pytestmark = pytest.mark.torch
RESTORES = ["resuming at step 3", "resuming at step 6", "restored from step 9"]


def run_job(folder, loop, env):
    program = {"command": ["python", SCRIPTS / "forward_state.py", loop], "recovery": {"resumeLoops": loop == "loop"}}
    if loop == "task":
        program = {"entrypoint": "support.scripts.forward_state:build"}
    checkpoint = {"everySteps": 3, "async": False}
    with LocalRun(
        folder, env=env, workers=1, processesPerWorker=2, checkpoint=checkpoint, snapshot_steps=1, **program
    ) as run:
        return run.wait(), run.log


def list_restores(log):
    return re.findall(r"(?:resuming at|restored from) step \d+", log)


def read_last_steps(log):
    return dict(re.findall(r"counts rank=(\d) (.*)", log))


@pytest.mark.parametrize(
    ("device", "loop"),
    [
        pytest.param("cpu", "trainer", marks=pytest.mark.quick),
        *more(("gpu", "trainer"), ("gpu", "lightning"), ("gpu", "loop"), ("gpu", "task")),
    ],
)
def test_every_kind_of_state_is_restored(tmp_path, loop, device):
    """`e2e/test_clients.py` has the same kinds of state on CPUs, for every client."""
    env = {} if device == "cpu" else build_gpu_environment()
    job, log = run_job(tmp_path / "faults", loop, {"FAULTS": str(tmp_path)} | env)

    assert job["status"]["state"] == "Succeeded"
    assert list_restores(log) == RESTORES
    assert [line.partition(" loss")[0] for line in read_last_steps(log).values()] == ["[12, 12, 12, 12]"] * 2
    is_unchanged_script = loop != "task"
    reference = (
        run_reference("forward_state.py", loop, env=env) if is_unchanged_script else run_job(tmp_path, loop, env)[1]
    )
    assert read_last_steps(log) == read_last_steps(reference)
    if is_unchanged_script:
        assert job["status"]["instrumentation"]["integration"] == loop.capitalize()
    assert_restored(job, repeated_steps=0)


@pytest.mark.more
def test_state_of_an_fsdp_model_is_restored(tmp_path):
    job, log = run_job(tmp_path / "faults", "fsdp", {"FAULTS": str(tmp_path)})

    assert job["status"]["state"] == "Succeeded"
    assert list_restores(log) == RESTORES
    # FSDP drops what a forward pass writes to a gathered parameter.
    assert [line.partition(" loss")[0] for line in read_last_steps(log).values()] == ["[12, 12, 1, 12]"] * 2
    assert read_last_steps(log) == read_last_steps(run_reference("forward_state.py", "fsdp"))
    assert_restored(job, repeated_steps=0)
