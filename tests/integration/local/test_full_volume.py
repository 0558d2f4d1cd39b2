"""Tests a job on a tmpfs that is too small for its result."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.harness.local_run import SCRIPTS, LocalRun

pytestmark = pytest.mark.torch


@contextmanager
def start(folder: Path, mebibytes: int) -> Iterator[LocalRun]:
    volume = folder / "job"
    volume.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", volume], check=False).returncode:
        pytest.skip("mounting a tmpfs needs root")
    script = {"command": ["python", str(SCRIPTS / "full_volume.py"), "saves"], "workers": 1}
    script["recovery"] = {"resumeLoops": True}
    try:
        with LocalRun(
            folder,
            env={"_DISTTRAIN_VOLUME_WAIT_SECONDS": "0"},
            checkpoint={"everySteps": 10, "async": False},
            snapshot_steps=1,
            **script,
        ) as run:
            yield run
    finally:
        subprocess.run(["umount", "--lazy", volume], check=True)


def test_job_fails_once_without_room(tmp_path: Path) -> None:
    with start(tmp_path, 10) as run:
        status = run.wait()["status"]
        failed = next(condition for condition in status["conditions"] if condition["type"] == "Failed")
        assert (failed["reason"], status["incarnation"]) == ("VolumeFull", 1)
        assert "the job needs a volume of about" in failed["message"]
        assert len(list(run.job_dir.glob("checkpoints/**/step-*"))) == 1
