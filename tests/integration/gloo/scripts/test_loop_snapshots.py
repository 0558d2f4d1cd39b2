"""A program's own loop repeats the steps since its snapshot, and ends with its weights without the runtime."""

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import OUT, SCRIPTS, count_repeated_steps
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "loop_snapshots.py"
COMMAND = ["python", SCRIPT, "--output-dir", OUT]
DEFAULT_INTERVAL = {"every_seconds": 600, "has_default_interval": True}


def create_job(folder, kind, faults, *, seconds=0.05, **settings):
    env = {"FAULTS": faults, "STEP_SECONDS": str(seconds)}
    return ScriptJob(folder, [*COMMAND, kind], env=env, resume_loops=True, **settings)


def assert_exact(job, kind, *, repeated_steps):
    assert job.digests == run_plain(job.folder, [*COMMAND, kind]).digests
    job.assert_all_restored(repeated_steps=repeated_steps)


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


FAILS_IN_SYNC = """
import os, torch, torch.distributed as dist
from disttrain_runtime.recovery.session import TrainingSession

sync = TrainingSession.sync

def fail_once(session, **options):
    if (session.step, os.environ["RANK"], os.environ["DISTTRAIN_INCARNATION"]) == (10, "1", "1"):
        raise ArithmeticError("a planned error")
    sync(session, **options)

TrainingSession.sync = fail_once
"""


def test_caught_error_of_sync_point_ends_the_rank(tmp_path):
    (tmp_path / "train.py").write_text(FAILS_IN_SYNC + SCRIPT.read_text())
    command = ["python", "train.py", "short_epochs"]
    job = ScriptJob(tmp_path, command, resume_loops=True, snapshot_every_steps=5).run(failures=1)
    assert "skipping an epoch after ArithmeticError" in job.log and job.restores == ["memory 5"]
    assert_exact(job, "short_epochs", repeated_steps=[5])


def test_own_iterators_in_local_variables(tmp_path):
    command = ["python", SCRIPTS / "own_iterator.py"]
    job = ScriptJob(tmp_path, command, ranks=1, env={"KILL": "1"}, resume_loops=True, snapshot_every_steps=5)
    assert job.run(failures=1).restores == ["memory 10"]
    assert job.digests == run_plain(tmp_path, command, ranks=1).digests
    job.assert_all_restored(repeated_steps=[3])
