"""Tests that a script never trains on files from different steps after a kill during a save."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from tests.support.harness.local_run import LocalRun, build_environment, find_condition, reference_digests, with_fault

pytestmark = pytest.mark.torch


@pytest.mark.more
@pytest.mark.parametrize("writer", ["path", "rename", "safetensors", "file"])
def test_interrupted_save_is_undone_only_if_loaded_files_differ(tmp_path: Path, writer: str) -> None:
    kills = ("10:optimizer-0.pt", "15:optimizer-1.pt", "15:samples.pt")
    command = with_fault("none", 0, 0, "several_files.py", "--writer", writer, "--kill", *kills)
    with LocalRun(
        tmp_path, command, workers=2, recovery={"rules": [{"onReason": "Signal", "action": "Ignore"}]}, snapshot_steps=1
    ) as run:
        job = run.wait()
    assert run.digests == reference_digests("several_files.py")
    assert re.findall(r"resumed rank=0 step=(\d+)", run.log) == ["5", "10", "15"]
    assert find_condition(job, "RecoveryExact")["status"] == "Unknown"
    assert re.search(r"exact +unknown \(not checked: the state that", run.log)
    assert not list(run.job_dir.rglob("backup-*"))
    assert " is off" not in run.log


@pytest.mark.more
def test_save_without_room_for_backups_fails_once(tmp_path: Path) -> None:
    command = with_fault("none", 0, 0, "several_files.py", "--no-room", "--kill", "15:optimizer-0.pt")
    with LocalRun(tmp_path, command, workers=2, snapshot_steps=1) as run:
        failed = find_condition(run.wait(), "Failed")
    assert failed["reason"] == "InexactRecovery"
    assert "out/model.pt is from a later step than" in failed["message"]
    assert "resumed rank" not in run.log


@pytest.mark.more
@pytest.mark.parametrize(
    ("fault", "at", "arguments", "lost"), [("kill-save", 3, ("--tag", "last"), (5,)), ("kill", 25, (), (2, 3))]
)
def test_deepspeed_resumes(
    tmp_path: Path, fault: str, at: int, arguments: tuple[str, ...], lost: tuple[int, ...]
) -> None:
    env = {"PYTHONPATH": f"{ensure_overlay('deepspeed')}{os.pathsep}{build_environment()['PYTHONPATH']}"}
    with LocalRun(
        tmp_path, with_fault(fault, 1, at, "zero_loop.py", *arguments), workers=2, env=env, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]
    assert run.digests == reference_digests("zero_loop.py", env=env)
    assert status["progress"]["step"] == 20
    assert status["recovery"]["last"]["lostSteps"] in lost
