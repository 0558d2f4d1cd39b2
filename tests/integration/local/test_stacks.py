"""Programs on popular stacks under `disttrain run --local`, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from tests.support.harness.local_run import (
    ONE_POD,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
    with_fault,
)

pytestmark = [pytest.mark.torch, pytest.mark.more]

ALL_RANKS = -1
CLI = "lightning_cli.py"
NO_SNAPSHOTS = {"recovery": {"fromMemory": False}}
SLOW_STEPS = {"STEP_SECONDS": "0.1"}
"""Gives a checkpoint the time to be committed before the ranks are killed."""


def run_exactly(
    folder: Path, rank: int, step: int, script: str, *arguments: str, repeated_steps: int, overlay: str = ""
) -> LocalRun:
    """Kill one rank, or all ranks of a job without snapshots, and check for the weights of plain torchrun."""
    env = {"PYTHONPATH": f"{ensure_overlay(overlay)}{os.pathsep}{build_environment()['PYTHONPATH']}"} if overlay else {}
    layout = ONE_POD if overlay else {"workers": 2}
    if rank == ALL_RANKS:
        layout = ONE_POD | NO_SNAPSHOTS
    with LocalRun(
        folder, with_fault("kill", rank, step, script, *arguments), env=env | SLOW_STEPS, snapshot_steps=1, **layout
    ) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests(script, *arguments, env=env)
    assert_restored(run.job, repeated_steps=repeated_steps)
    last = status["recovery"]["last"]
    assert status["recovery"]["count"] == 1
    if rank == ALL_RANKS:
        assert last["method"] == "Checkpoint"
    else:
        assert last["method"] == "Memory"
        assert last["lostSteps"] <= 1, "the other rank may have completed the interrupted step"
    return run


def list_versions(run: LocalRun) -> list[str]:
    return sorted(path.name for path in (run.job_dir / "out/lightning_logs").iterdir())


def test_lightning_cli(tmp_path):
    assert list_versions(run_exactly(tmp_path, 1, 9, CLI, repeated_steps=0)) == ["version_0"]


def test_lightning_cli_schedule(tmp_path):
    run = run_exactly(tmp_path, ALL_RANKS, 17, CLI, "--schedule", "mixed", "--own-folder", repeated_steps=3)
    assert run.status["recovery"]["last"]["restoredStep"] == 13, "the step after the script's save"
    assert list_versions(run) == ["version_0", "version_1"], "a folder with files of the script is not reused"


def test_wrong_schedule_is_not_exact(tmp_path):
    command = with_fault("kill", ALL_RANKS, 17, CLI, "--schedule", "lossy")
    with LocalRun(tmp_path, command, env=SLOW_STEPS, snapshot_steps=None, **ONE_POD, **NO_SNAPSHOTS) as run:
        run.wait()
    condition = run.condition("RecoveryExact")
    assert condition["status"] == "False"
    assert "the learning rate schedule (schedulers.0." in condition["message"]


def test_muon_with_adamw(tmp_path):
    run_exactly(
        tmp_path, 1, 19, "hf_muon_with_adamw.py", repeated_steps=0
    )  # In step 7, because each step has three optimizers.


@pytest.mark.release
def test_cross_encoder(tmp_path):
    run_exactly(tmp_path, 0, 13, "hf_cross_encoder.py", overlay="libraries", repeated_steps=0)


def run_with_handle(folder: Path, script: str, updates: int) -> LocalRun:
    """Kill all ranks of a script that fails once its tracked state is restored."""
    python, *arguments = with_fault("kill", ALL_RANKS, updates, script)
    with LocalRun(
        folder, [python, SCRIPTS / "with_handle.py", *arguments], env=SLOW_STEPS, snapshot_steps=1, **ONE_POD
    ) as run:
        run.wait()
    return run


@pytest.mark.parametrize(
    ("script", "updates", "steps", "saved"),
    [("hf_muon_with_adamw.py", 42, 20, 10), ("lightning_batch_norm.py", 17, 24, 13)],
)
def test_plain_resume(tmp_path, script, updates, steps, saved):
    run = run_with_handle(tmp_path, script, updates)
    status = run.status
    assert (status["state"], status["recovery"]["count"], status["progress"]["step"]) == ("Succeeded", 1, steps)
    last = status["recovery"]["last"]
    assert (last["method"], last["restoredStep"]) == ("Checkpoint", saved)
    assert last["plainResume"] and "another process" in last["fallback"]
    assert run.condition("RecoveryExact")["status"] == "False"
