"""Programs on popular stacks under `disttrain run --local`, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    ONE_POD,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
    with_fault,
)

pytestmark = pytest.mark.torch

ALL_RANKS = -1
SLOW_STEPS = {"STEP_SECONDS": "0.1"}
"""Gives a checkpoint the time to be committed before the ranks are killed."""


@pytest.mark.release
def test_cross_encoder(tmp_path):
    env = {"PYTHONPATH": f"{ensure_overlay('libraries')}{os.pathsep}{build_environment()['PYTHONPATH']}"}
    command = with_fault("kill", 0, 13, "hf_cross_encoder.py")
    with LocalRun(tmp_path, command, env=env | SLOW_STEPS, snapshot_steps=1, **ONE_POD) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests("hf_cross_encoder.py", env=env)
    assert_restored(run.job, repeated_steps=0)
    last = status["recovery"]["last"]
    assert (status["recovery"]["count"], last["method"]) == (1, "Memory")
    assert last["lostSteps"] <= 1, "the other rank may have completed the interrupted step"


def run_with_handle(folder: Path, script: str, updates: int) -> LocalRun:
    """Kill all ranks of a script that fails once its tracked state is restored."""
    python, *arguments = with_fault("kill", ALL_RANKS, updates, script)
    with LocalRun(
        folder,
        [python, SCRIPTS / "with_handle.py", *arguments],
        env=SLOW_STEPS,
        snapshot_steps=1,
        recovery={"allowIncomplete": True},
        **ONE_POD,
    ) as run:
        run.wait()
    return run


def test_plain_resume(tmp_path):
    run = run_with_handle(tmp_path, "lightning_batch_norm.py", 17)
    status = run.status
    assert (status["state"], status["recovery"]["count"], status["progress"]["step"]) == ("Succeeded", 1, 24)
    last = status["recovery"]["last"]
    assert (last["method"], last["restoredStep"]) == ("Checkpoint", 13)
    assert last["plainResume"] and "another process" in last["fallback"]
    assert run.condition("RecoveryExact")["status"] == "False"
