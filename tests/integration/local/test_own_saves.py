"""Tests that a restart destroys nothing that a script has saved with its own code."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, assert_restored, find_condition, find_warning

pytestmark = pytest.mark.torch


def start(folder: Path, way: str, **spec: Any) -> LocalRun:
    return LocalRun(folder, ["python", SCRIPTS / "own_saves.py", way], snapshot_steps=1, **ONE_POD, **spec)


def more(*ways: str) -> list[object]:
    return [pytest.param(way, marks=pytest.mark.more) for way in ways]


@pytest.mark.parametrize("way", ["rotate", *more("folder", "bytes", "pickle", "link", "swap")])
def test_interrupted_save_resumes_from_previous_one(tmp_path: Path, way: str) -> None:
    with start(tmp_path, way) as run:
        status = run.wait()["status"]
    assert (status["state"], status["incarnation"]) == ("Succeeded", 3 if way == "pickle" else 2)
    assert re.findall(r"rank 1 begins at step (\d+)", run.log) == ["0", "20"]
    assert "the save of step 30 was interrupted" in run.log
    assert ("are kept in" in run.log) == (way == "link"), "only there is a file of step 30 left"
    assert not list(run.job_dir.rglob("backup-*")) and " is off" not in run.log


@pytest.mark.parametrize("way", ["flag", *more("clean")])
def test_starting_over_keeps_later_save(tmp_path: Path, way: str) -> None:
    with start(tmp_path, way) as run:
        job = run.wait()
    place = re.search(r"up to step 30 are kept in (\S+)", find_warning(job, "Restart")["message"])
    assert place is not None
    assert torch.load(Path(place[1], "out/state.pt"))["step"] == 30
    assert torch.load(run.job_dir / "out/state.pt")["step"] == 40
    assert "save checkpoints to" not in run.log


@pytest.mark.more
def test_saves_are_protected_in_resumable_loop(tmp_path: Path) -> None:
    with start(tmp_path, "folder", recovery={"resumeLoops": True}) as run:
        status = run.wait()["status"]
    assert (status["state"], status["incarnation"], status["instrumentation"]["integration"]) == (
        "Succeeded",
        2,
        "Loop",
    )
    assert re.findall(r"rank 1 begins at step (\d+)", run.log)[-1] == "20"
    assert status["recovery"]["last"]["restoredStep"] == 29
    assert torch.load(run.job_dir / "out/step-30/state.pt")["step"] == 30, "the interrupted save is made again"
    assert not list(run.job_dir.rglob("kept-*"))


@pytest.mark.more
def test_snapshot_wins_over_older_save(tmp_path: Path) -> None:
    with start(tmp_path, "between", recovery={"resumeLoops": True}) as run:
        job = run.wait()
    recovery = job["status"]["recovery"]["last"]
    assert re.findall(r"rank 1 begins at step (\d+)", run.log)[-1] == "30"
    assert (recovery["restoredStep"], recovery["lostSteps"], job["status"]["progress"]["step"]) == (38, 0, 40)
    assert_restored(job, repeated_steps=0)


@pytest.mark.more
def test_stop_reports_last_step_and_unsaved_steps(tmp_path: Path) -> None:
    with start(tmp_path, "stop") as run:
        run.wait_for_log("rank 0 waits")
        run.terminate()
        job = run.wait()
    assert find_condition(job, "Suspended")["message"].startswith("suspended at step 37, 7 steps lost")
