"""Runs `ddp_loop.py`, with default settings, into problems that the status must explain."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, find_condition, find_warning, with_fault

pytestmark = pytest.mark.torch


def list_warnings(run: LocalRun) -> list[str]:
    return [event["reason"] for event in run.events if event["type"] == "Warning"]


def test_write_error_fails_at_once(tmp_path: Path) -> None:
    """The row `ddp_loop.py` without `--output-dir`, in a read-only working directory."""
    (read_only := tmp_path / "app").mkdir(mode=0o555)
    without_override = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    command = [*without_override, "python", str(SCRIPTS / "ddp_loop.py")]
    with LocalRun(tmp_path, command, workers=1, workingDir=str(read_only), snapshot_steps=1) as run:
        job = run.wait()
    failed = find_condition(job, "Failed")
    assert (failed["reason"], job["status"]["incarnation"]) == ("PathNotWritable", 1)
    assert "'out'; change the permissions of that directory" in failed["message"]


def test_script_that_starts_over_is_not_called_recovered(tmp_path: Path) -> None:
    with LocalRun(
        tmp_path, with_fault("kill", 1, 35, "ddp_loop.py"), workers=2, env={"STEP_SECONDS": "0.01"}, snapshot_steps=1
    ) as run:
        job = run.wait()
    status = job["status"]
    assert status["instrumentation"] == {"integration": "Script", "recovery": "Restart"}
    assert status["progress"]["step"] == 40 and status["progress"]["stepsPerSecond"] > 0
    last = status["recovery"]["last"]
    assert (last["source"], last["recoverSeconds"] > 0) == ("none", True) and last["lostSteps"] in (34, 35)
    assert find_warning(job, "Restart")["reason"] == "StartedOver"
    assert list_warnings(run) == ["NotProtected", "Signal", "StartedOver"]
    assert "started over from step 0" in run.log and "recovered" not in run.log.lower()
