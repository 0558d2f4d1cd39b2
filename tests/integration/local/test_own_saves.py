"""Tests what the status says about the saves that a script makes with its own code."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, find_condition

pytestmark = pytest.mark.torch


def start(folder: Path, way: str) -> LocalRun:
    return LocalRun(folder, ["python", SCRIPTS / "own_saves.py", way], snapshot_steps=1, **ONE_POD)


def test_stop_reports_last_step_and_unsaved_steps(tmp_path: Path) -> None:
    with start(tmp_path, "stop") as run:
        run.wait_for_log("rank 0 waits")
        run.terminate()
        job = run.wait()
    assert find_condition(job, "Suspended")["message"].startswith("suspended at step 37, 7 steps lost")
