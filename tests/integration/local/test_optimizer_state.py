"""State that is hard to carry gives the weights of torchrun after each kind of loss, or the status says why not."""

from __future__ import annotations

import os

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    find_condition,
    reference_digests,
)

pytestmark = pytest.mark.torch
TRAINER, LIGHTNING = "hf_optimizers.py", "lightning_optimizers.py"
FAULTS = "1@7 pod@18"
SOURCES = ["memory", "volume"]
"""The source of each recovery. Snapshots outlive all ranks, so only the pod's loss removes them."""
SAVED_STEP = {TRAINER: 15, LIGHTNING: 16}
"""The last checkpoint before the pod is lost. In Lightning, it follows the script's save by one step."""


def run_job(folder, script, case, faults="", *, env=None, **spec):
    """Return the final job and the digests of a run in one pod. `planned_faults.py` describes `faults`."""
    command = ["python", SCRIPTS / script, "--output-dir", OUT, case]
    spec = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": 5}, **spec}
    with LocalRun(folder, command, env={**(env or {}), "FAULTS": faults}, **spec) as run:
        if "pod@" in faults:
            run.wait_for_log("waiting for the loss of the pod")
            run.kill_worker(0)
        return run.wait(), run.digests


def run_exactly(folder, script, case, faults="", *, repeated_steps=0, env=None, **spec):
    """Return the final job, after checking that it has the result of torchrun and does not claim otherwise."""
    job, digests = run_job(folder, script, case, faults, env=env, **spec)
    assert job["status"]["state"] == "Succeeded"
    assert digests == reference_digests(script, case, env=env)
    assert find_condition(job, "Recoverable")["status"] == "True"
    assert_restored(job, repeated_steps=repeated_steps)
    return job


def list_recoveries(job, field="source"):
    recovery = job["status"]["recovery"]
    return [event.get(field) for event in (*recovery.get("history", ()), recovery["last"])]


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "case"),
    [
        pytest.param(TRAINER, "galore", id="trainer-galore"),
        pytest.param(TRAINER, "galore_attention", id="trainer-galore-attention"),
        pytest.param(TRAINER, "muon", id="trainer-muon"),
        pytest.param(TRAINER, "8bit", id="trainer-8bit"),
        pytest.param(LIGHTNING, "8bit", id="lightning-8bit"),
        pytest.param(LIGHTNING, "came_bf16", id="lightning-came"),
    ],
)
def test_optimizer_of_a_library_is_exact(tmp_path, overlay, script, case):
    assert (
        list_recoveries(
            run_exactly(
                tmp_path,
                script,
                case,
                FAULTS,
                env=overlay,
                checkpoint={},
                snapshot_steps=1,
                repeated_steps=18 - SAVED_STEP[script],
            )
        )
        == SOURCES
    )


@pytest.fixture
def overlay():
    path = f"{ensure_overlay('optimizers')}{os.pathsep}{build_environment()['PYTHONPATH']}"
    return {"PYTHONPATH": path, "TORCHDYNAMO_DISABLE": "1"}  # torchao would compile its step.


@pytest.mark.release
@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["trainer", "lightning"])
def test_schedule_free_is_exact_around_evaluations(tmp_path, overlay, script):
    job = run_exactly(
        tmp_path,
        script,
        "schedule_free",
        "1@7 1@eval12 pod@19",
        env=overlay,
        checkpoint={},
        snapshot_steps=1,
        repeated_steps=19 - SAVED_STEP[script],
    )
    assert list_recoveries(job) == ["memory", "memory", "volume"]
