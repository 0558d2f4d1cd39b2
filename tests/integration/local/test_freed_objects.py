"""Tests that the runtime keeps nothing of a script alive after its loop has ended."""

import re
from pathlib import Path

import pytest

from support.harness.local_run import SCRIPTS, LocalRun

pytestmark = pytest.mark.torch


@pytest.mark.more
def test_loop_frees_model_data_and_workers(tmp_path: Path) -> None:
    command = ["python", SCRIPTS / "freed_objects.py"]
    with LocalRun(
        tmp_path, command, recovery={"resumeLoops": True}, workers=1, processesPerWorker=3, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]
    assert (status["state"], status["instrumentation"]["integration"]) == ("Succeeded", "Loop")
    assert re.findall(r"has left (.*)", run.log) == ["[] and 0 workers"] * 9
