"""Tests what the status says about the saves that a script makes with its own code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, find_condition, find_warning

pytestmark = [pytest.mark.torch, pytest.mark.more]


def start(folder: Path, way: str) -> LocalRun:
    return LocalRun(folder, ["python", SCRIPTS / "own_saves.py", way], snapshot_steps=1, **ONE_POD)


def test_starting_over_keeps_later_save(tmp_path: Path) -> None:
    with start(tmp_path, "flag") as run:
        job = run.wait()
    place = re.search(r"up to step 30 are kept in (\S+)", find_warning(job, "Restart")["message"])
    assert place is not None
    assert torch.load(Path(place[1], "out/state.pt"))["step"] == 30
    assert torch.load(run.job_dir / "out/state.pt")["step"] == 40
    assert "save checkpoints to" not in run.log


def test_stop_reports_last_step_and_unsaved_steps(tmp_path: Path) -> None:
    with start(tmp_path, "stop") as run:
        run.wait_for_log("rank 0 waits")
        run.terminate()
        job = run.wait()
    assert find_condition(job, "Suspended")["message"].startswith("suspended at step 37, 7 steps lost")
