"""Programs on popular stacks end with the weights of an undisturbed run without the runtime."""

from dataclasses import replace

import pytest

from support.harness.local_run import with_fault
from support.harness.script_job import (
    DEFAULT_CHECKPOINTS,
    ScriptJob,
    run_plain,
)

pytestmark = pytest.mark.torch

ALL_RANKS = -1
CLI = "lightning_cli.py"
NO_SNAPSHOTS = {"recovers_from_memory": False, "checkpoint": replace(DEFAULT_CHECKPOINTS, asynchronous=False)}


def run_exactly(folder, rank, step, *program, repeated_steps, framework="lightning", **settings):
    job = ScriptJob(folder, with_fault("kill", rank, step, *program), framework=framework, **settings).run(failures=1)
    assert job.digests == run_plain(folder, with_fault("none", 0, 0, *program), framework=framework).digests
    job.assert_all_restored(repeated_steps=repeated_steps)
    return job


def list_versions(job):
    return sorted(path.name for path in (job.job_dir / "out/lightning_logs").iterdir())


def test_lightning_cli(tmp_path):
    job = run_exactly(tmp_path, 1, 11, CLI, snapshot_every_steps=8, repeated_steps=2)
    assert job.restores == ["memory 8"]
    assert list_versions(job) == ["version_0"]


def test_lightning_cli_schedule(tmp_path):
    job = run_exactly(
        tmp_path, ALL_RANKS, 17, CLI, "--schedule=mixed", "--own-folder", repeated_steps=3, **NO_SNAPSHOTS
    )
    assert job.restores == ["volume 13"], "the step after the script's save"
    assert list_versions(job) == ["version_0", "version_1"], "a folder with files of the script is not reused"


def test_wrong_schedule_is_given_up(tmp_path):
    command = with_fault("kill", ALL_RANKS, 17, CLI, "--schedule=lossy")
    job = ScriptJob(tmp_path, command, framework="lightning", **NO_SNAPSHOTS)
    assert not job.start() and not job.start()
    assert "the learning rate schedule (schedulers.0." in job.rules.rollbacks[0].cause


def test_muon_with_adamw(tmp_path):
    """The fault is in step 9, because each step has three optimizers."""
    settings = {"framework": "trainer", "snapshot_every_steps": 6}
    job = run_exactly(tmp_path, 1, 25, "hf_muon_with_adamw.py", repeated_steps=2, **settings)
    assert job.restores == ["memory 6"]
