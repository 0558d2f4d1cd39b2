"""Tests that whole jobs heal NaN and differing replicas by default, and leave healthy programs alone."""

import re

import pytest

from support.harness.local_run import (
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
)

pytestmark = pytest.mark.torch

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


def test_nan_and_flip_in_last_step_are_healed(tmp_path):
    job, digests = run_client(tmp_path / "damaged", "nan:11:1 flip:32:2")
    assert list_failures(job) == [("NonFinite", None), ("Divergence", 1)] and not job["status"].get("warnings")
    assert_restored(job, repeated_steps=3 + 4)
    assert digests == run_client(tmp_path / "healthy", "")[1] and len(digests) == 1
