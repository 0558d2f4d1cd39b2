"""A program's own loop repeats the steps since its snapshot, and ends with the weights that it has under torchrun."""

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import OUT, SCRIPTS, count_repeated_steps
from support.harness.script_job import ScriptJob, run_plain
from support.scenarios.loops import assert_all_restored

pytestmark = [pytest.mark.torch, pytest.mark.more]
SCRIPT = SCRIPTS / "loop_snapshots.py"
COMMAND = ["python", SCRIPT, "--output-dir", OUT]
DEFAULT_INTERVAL = {"every_seconds": 600, "has_default_interval": True}


def create_job(folder, kind, faults, *, seconds=0.05, **settings):
    env = {"FAULTS": faults, "STEP_SECONDS": str(seconds)}
    return ScriptJob(folder, [*COMMAND, kind], env=env, resume_loops=True, **settings)


def assert_exact(job, kind, *, repeated_steps):
    assert job.digests == run_plain(job.folder, [*COMMAND, kind]).digests
    assert_all_restored(job, repeated_steps=repeated_steps)


def test_average_recovers_with_default_interval(tmp_path):
    job = create_job(tmp_path, "average", "kill@250", seconds=0.02).run(failures=1)
    step = job.recovery.step
    assert job.restores == [f"memory {step}"] and 0 < step < 250
    assert_exact(job, "average", repeated_steps=[count_repeated_steps(restored=step, completed=249)])


def test_snapshot_wins_over_newer_save(tmp_path):
    """The script's scheduler first changes after the first snapshot, and its last save leaves no epoch to run."""
    settings = {"snapshot_every_steps": 5, "checkpoint": CheckpointConfig(**DEFAULT_INTERVAL)}
    job = create_job(tmp_path, "own_resume", "kill@saved6 kill@saved24", **settings).run(failures=2)
    step = job.recovery.step
    assert job.restores == ["memory 5", f"memory {step}"] and step >= 20
    assert_exact(job, "own_resume", repeated_steps=[0, count_repeated_steps(restored=step, completed=24)])
    assert not list(job.job_dir.rglob("kept-*/**/*.pt")) and "before its last save" not in job.log


def test_checkpoint_follows_save_and_wins_over_next_one(tmp_path):
    checkpoint = CheckpointConfig(asynchronous=False, **DEFAULT_INTERVAL)
    job = create_job(tmp_path, "own_resume", "kill@saved12", checkpoint=checkpoint)
    assert not job.start()
    job.memory.clear()
    step = job.run().recovery.step
    assert job.restores == [f"volume {step}"] and 6 < step < 12
    assert_exact(job, "own_resume", repeated_steps=[12 - step])
