"""A GPU's state is copied during the next step, and a torn copy never becomes a snapshot."""

from __future__ import annotations

import re

import pytest

from support.gpu.jobs import PROGRAMS, USES_REAL_GPUS, build_gpu_environment, simulator_only
from support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    WORKER_PYTHON,
    LocalRun,
    build_environment,
    reference_digests,
)
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch
real_only = pytest.mark.skipif(not USES_REAL_GPUS, reason="the simulated GPU has no graphs and no speed")


def run_check(case, folder):
    command = [WORKER_PYTHON, PROGRAMS / "background_copies.py", case]
    env = build_environment(build_gpu_environment(1))
    return run_python(command, env=env, cwd=folder).stdout


@pytest.mark.parametrize(
    "case",
    [
        "early_writers",
        "missing_guard",
        "full_device",
        "offloaded_memory",
        pytest.param("missing_wait", marks=simulator_only),
        pytest.param("waits_in_the_pause", marks=simulator_only),
        pytest.param("graph_capture", marks=real_only),
    ],
)
def test_background_copies(case, tmp_path):
    run_check(case, tmp_path)


@real_only
def test_pause_is_reported(tmp_path, record_testsuite_property):
    record_testsuite_property(
        "pause of a snapshot of 1 GB", run_check("pause", tmp_path).partition("PAUSE ")[2].strip()
    )


def test_empty_cache_does_not_wait_for_peer(gpus):
    run = gpus.run("held_copier", snapshot_steps=1, **ONE_POD)
    assert set(re.findall(r"HELD (\w+)", run.log)) == {"fetch", "write"}
    assert "recovery" not in run.status or not run.status["recovery"].get("count")


def test_job_recovers_from_a_background_copy(tmp_path):
    script, env = SCRIPTS / "large_states.py", build_gpu_environment() | {"USES_GPU": "1"}
    spec = {
        "workers": 1,
        "processesPerWorker": 2,
        "recovery": {"resumeLoops": True},
        "checkpoint": {"everySteps": 1000},
    }
    command = ["python", script, "--output-dir", OUT, "loop"]
    with LocalRun(tmp_path, command, env=env | {"FAULT": "kill"}, snapshot_steps=5, **spec) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert re.findall(r"resuming at step (\d+) from a snapshot in memory", run.log) in (["15"], ["20"])
    assert run.digests == reference_digests(script, "loop", env=env) and "in the background), and each" in run.log
