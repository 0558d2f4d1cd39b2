"""Tests that a script never trains on files from different steps after a kill during a save."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import LocalRun, build_environment, reference_digests, with_fault

pytestmark = pytest.mark.torch


@pytest.mark.more
def test_deepspeed_resumes(tmp_path: Path) -> None:
    env = {"PYTHONPATH": f"{ensure_overlay('deepspeed')}{os.pathsep}{build_environment()['PYTHONPATH']}"}
    with LocalRun(
        tmp_path, with_fault("kill-save", 1, 3, "zero_loop.py", "--tag", "last"), workers=2, env=env, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]
    assert run.digests == reference_digests("zero_loop.py", env=env)
    assert status["progress"]["step"] == 20
    assert status["recovery"]["last"]["lostSteps"] == 5
