"""Tests the warning about a loss spike, and the return to the checkpoint before it, for each kind of program."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, find_condition, find_warning

pytestmark = [pytest.mark.torch, pytest.mark.timeout(900)]

CLIENTS = SCRIPTS / "clients"
JOBS = {
    "Loop": {"command": ["python", CLIENTS / "with_loop.py"], "recovery": {"resumeLoops": True}},
    "Trainer": {"command": ["python", CLIENTS / "with_trainer.py"]},
    "Lightning": {"command": ["python", CLIENTS / "with_lightning.py"]},
    "Task": {"entrypoint": "with_task:build", "workingDir": str(CLIENTS)},
}


def start(folder: Path, kind: str, env: dict[str, str], **checkpoint: int) -> LocalRun:
    """Start a job without snapshots, so that a failure has to choose among the checkpoints."""
    spec = JOBS[kind] | {"recovery": {**JOBS[kind].get("recovery", {}), "fromMemory": False}}
    settings = {"everySteps": 20, "keep": 2, "async": False, **checkpoint}
    return LocalRun(folder, env=env, checkpoint=settings, snapshot_steps=None, **ONE_POD, **spec)


def read_digest(run: LocalRun) -> str:
    (digest,) = set(re.findall(r"digest=(\w+)", run.log))
    return digest


@pytest.mark.matrix
@pytest.mark.parametrize("kind", JOBS)
def test_return_to_checkpoint_before_spike(tmp_path: Path, kind: str) -> None:
    with start(tmp_path / "healthy", kind, {}) as healthy:
        job = healthy.wait()
    assert not find_warning(job, "Loss")
    assert 0 < job["status"]["progress"]["loss"] < 20 and healthy.curves.series["loss"]

    with start(tmp_path, kind, {"SPIKE_STEP": "25"}) as spiked:
        job = spiked.wait()
    assert (spiked.exit_code, job["status"]["recovery"]["count"]) == (0, 0)
    assert re.search(r"at step 25,.* --from-step 20$", find_warning(job, "Loss")["message"])
    assert read_digest(spiked) != read_digest(healthy)

    with start(tmp_path, kind, {"PAUSES": "43:SIGKILL"}, resumeFromStep=20) as resumed:
        resumed.wait_until(lambda: len(list(resumed.job_dir.glob("paused-43-*"))) == 2)
        resumed.kill_rank(1)
        job = resumed.wait()
    assert job["status"]["recovery"]["last"]["restoredStep"] == 40
    assert read_digest(resumed) == read_digest(healthy)
    assert "resultProblems" not in job["status"]
    assert {path.name for path in resumed.job_dir.glob("previous/*/step-*")} == {"step-00000040", "step-00000048"}


@pytest.mark.more
@pytest.mark.parametrize("kind", JOBS)
def test_save_at_spike_keeps_earlier_checkpoint(tmp_path: Path, kind: str) -> None:
    with start(tmp_path, kind, {"SPIKE_STEP": "40"}, keep=1) as run:
        job = run.wait()
    assert re.search(r"at step 40,.* --from-step 20$", find_warning(job, "Loss")["message"])
    assert list(run.job_dir.glob("checkpoints/**/step-00000020"))


@pytest.mark.more
def test_missing_step_fails_at_once(tmp_path: Path) -> None:
    line = ["--resume-loops", "--", "python", str(CLIENTS / "with_loop.py")]
    for options in ([], ["--from-step", "7"]):
        with LocalRun(tmp_path, cli=[*options, "--processes-per-worker", "2", *line], snapshot_steps=None) as run:
            job = run.wait()
    assert "that step has no checkpoint. Choose one of" in find_condition(job, "Failed")["message"]
    assert job["status"]["recovery"]["count"] == 0 and "progress" not in job["status"]
