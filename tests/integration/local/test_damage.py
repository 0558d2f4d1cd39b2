"""Tests that whole jobs heal NaN and differing replicas by default, and leave healthy programs alone."""

import re

import pytest

from support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
)

pytestmark = [pytest.mark.torch, pytest.mark.timeout(900)]

CLIENTS = SCRIPTS / "clients"


def run_client(folder, damage):
    """Return the finished job, and the digests that its ranks have printed."""
    env = {"DAMAGE": damage, "PYTHONPATH": f"{build_environment()['PYTHONPATH']}:{CLIENTS}"}
    spec = {"workers": 1, "processesPerWorker": 3, "recovery": {"resumeLoops": True}}
    with LocalRun(folder, ["python", CLIENTS / "with_loop.py"], snapshot_steps=7, env=env, **spec) as run:
        job = run.wait()
    assert job["status"]["state"] == "Succeeded"
    return job, set(re.findall(r"digest=(\w+)", run.log))


def list_failures(job):
    recovery = job["status"]["recovery"]
    failures = sorted([*recovery.get("history", ()), recovery["last"]], key=lambda each: each["incarnation"])
    return [(each["class"], each.get("rank")) for each in failures]


def run_odd_loop(folder, env, state="Succeeded"):
    command = ["python", SCRIPTS / "odd_numerics.py", "--output-dir", OUT]
    spec = {"recovery": {"resumeLoops": True}, "checkpoint": {"everySteps": 7}, **ONE_POD}
    with LocalRun(folder, command, snapshot_steps=7, env=env, **spec) as run:
        assert run.wait()["status"]["state"] == state
    return run


def test_nan_and_flip_in_last_step_are_healed(tmp_path):
    job, digests = run_client(tmp_path / "damaged", "nan:11:1 flip:32:2")
    assert list_failures(job) == [("NonFinite", None), ("Divergence", 1)] and not job["status"].get("warnings")
    assert_restored(job, repeated_steps=3 + 4)
    assert digests == run_client(tmp_path / "healthy", "")[1] and len(digests) == 1


@pytest.mark.more
def test_nan_of_the_program_fails_the_job_at_its_end(tmp_path):
    run = run_odd_loop(tmp_path, {"NAN_STEP": "25", "ALWAYS": "1"}, "Failed")
    assert run.condition("Failed")["reason"] == "NonFiniteWeights" and "IOError" not in run.log
    assert [each["class"] for each in run.status["recovery"]["tolerances"]] == ["NonFinite"]
    assert run.status["checkpoint"]["lastCommitted"]["step"] < 24


@pytest.mark.more
def test_nan_after_tolerated_mask_is_healed(tmp_path):
    run = run_odd_loop(tmp_path, {"MASK_STEP": "12", "NAN_STEP": "33"})
    assert list_failures(run.job) == [("NonFinite", None)] * 2
