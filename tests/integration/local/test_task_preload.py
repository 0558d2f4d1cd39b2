"""A task's installed packages are imported once in each pod, unless the task would notice."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

from support.harness.local_run import ONE_POD, LocalRun, build_environment

pytestmark = [pytest.mark.torch, pytest.mark.more, pytest.mark.cold_start, pytest.mark.timeout(400)]

PACKAGE = "import os\nPID, HOME = os.getpid(), os.environ.get('CACHE_HOME')"
TASK = """
import dataclasses, os, signal

variables = os.environ  # The scan of the source does not follow this name.
has_conflict = variables["RANK"] == "1"
if has_conflict:
    variables["CACHE_HOME"] = "own"

import cached
from support.tasks import basic

assert (cached.PID == os.getpid(), cached.HOME) == ((True, "own") if has_conflict else (False, None))

def kill(step):
    if variables["DISTTRAIN_INCARNATION"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)

def build():
    task = basic.build(steps=12)
    return dataclasses.replace(task, loss=basic.StepHook(task.loss, 1, [7], kill))
"""


def test_task_recovers_with_preloaded_packages_and_a_conflict(tmp_path: Path) -> None:
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "cached.py").write_text(PACKAGE)
    (tmp_path / "own_task.py").write_text(TASK)
    env = {"PYTHONPATH": f"{tmp_path}:{packages}:{build_environment()['PYTHONPATH']}"}
    with LocalRun(tmp_path, snapshot_steps=4, env=env, entrypoint="own_task:build", **ONE_POD) as run:
        status = run.wait()["status"]
    assert (run.exit_code, status["incarnation"]) == (0, 2), status
    assert (status["recovery"]["last"]["source"], status["recovery"]["last"]["restoredStep"]) == ("memory", 4)
    assert "global rank changed" not in run.log  # The warm-up must not pass for rank zero.
