"""Runs `ddp_loop.py`, with default settings, into two problems that the job must explain."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.harness.local_run import SCRIPTS, LocalRun, find_condition, with_fault

pytestmark = [pytest.mark.torch, pytest.mark.more]


def test_hang_is_noticed_and_names_the_rank(tmp_path: Path) -> None:
    """The row `hang 1 25 ddp_loop.py --resume`."""
    with LocalRun(tmp_path, with_fault("hang", 1, 25, "ddp_loop.py", "--resume"), workers=2, snapshot_steps=1) as run:
        run.wait_until(lambda: run.warning("Stuck").get("reason") == "NoSteps")
        message = run.warning("Stuck")["message"]
        run.terminate()
        status = run.wait()["status"]
    assert message.startswith("rank 1 on job-1") and "in after_step" in message
    assert status["incarnation"] == 1


def test_write_error_fails_at_once(tmp_path: Path) -> None:
    """The row `ddp_loop.py` without `--output-dir`, in a read-only working directory."""
    (read_only := tmp_path / "app").mkdir(mode=0o555)
    without_override = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    command = [*without_override, "python", str(SCRIPTS / "ddp_loop.py")]
    with LocalRun(tmp_path, command, workers=2, workingDir=str(read_only), snapshot_steps=1) as run:
        job = run.wait()
    failed = find_condition(job, "Failed")
    assert (failed["reason"], job["status"]["incarnation"]) == ("PathNotWritable", 1)
    assert "'out'; change the permissions of that directory" in failed["message"]
