"""Tests the warning about a loss spike, and the return to the checkpoint before it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, find_warning

pytestmark = pytest.mark.torch

CLIENTS = SCRIPTS / "clients"


def start(folder: Path, env: dict[str, str], **checkpoint: int) -> LocalRun:
    """Start a job without snapshots, so that a failure has to choose among the checkpoints."""
    spec = {"entrypoint": "with_task:build", "workingDir": str(CLIENTS), "recovery": {"fromMemory": False}}
    settings = {"everySteps": 20, "keep": 2, "async": False, **checkpoint}
    return LocalRun(folder, env=env, checkpoint=settings, snapshot_steps=None, **ONE_POD, **spec)


def read_digest(run: LocalRun) -> str:
    (digest,) = set(re.findall(r"digest=(\w+)", run.log))
    return digest


def test_return_to_checkpoint_before_spike(tmp_path: Path) -> None:
    with start(tmp_path / "healthy", {}) as healthy:
        job = healthy.wait()
    assert not find_warning(job, "Loss")
    assert 0 < job["status"]["progress"]["loss"] < 20 and healthy.curves.series["loss"]

    with start(tmp_path, {"SPIKE_STEP": "25"}) as spiked:
        job = spiked.wait()
    assert (spiked.exit_code, job["status"]["recovery"]["count"]) == (0, 0)
    assert re.search(r"at step 25,.* --from-step 20$", find_warning(job, "Loss")["message"])
    assert read_digest(spiked) != read_digest(healthy)

    with start(tmp_path, {"PAUSES": "43:SIGKILL"}, resumeFromStep=20) as resumed:
        resumed.wait_until(lambda: len(list(resumed.job_dir.glob("paused-43-*"))) == 2)
        resumed.kill_rank(1)
        job = resumed.wait()
    assert job["status"]["recovery"]["last"]["restoredStep"] == 40
    assert read_digest(resumed) == read_digest(healthy)
    assert "problems" not in job["status"]
    assert {path.name for path in resumed.job_dir.glob("previous/*/step-*")} == {"step-00000040", "step-00000048"}
