"""Loops with the habits of training libraries resume exactly, and the ranks say so."""

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch


def recover(folder, kind, source="memory", **settings):
    """Return a job that has failed in step 19, and has repeated the steps after step 15."""
    command = ["python", SCRIPTS / "library_habits.py", "--output-dir", OUT, kind]
    job = ScriptJob(folder, command, env={"KILL": "1"}, resume_loops=True, snapshot_every_steps=15, **settings)
    assert not job.start()
    if source == "volume":
        job.memory.clear()
    assert job.run().digests == run_plain(folder, command).digests
    assert job.restores == [f"{source} 15"]
    job.assert_all_restored(repeated_steps=[3])
    return job


def test_dry_run_is_no_part_of_the_recovery(tmp_path):
    job = recover(tmp_path, "dry_run", "volume", checkpoint=save_every(15))
    assert "call-0002" in job.reports.checkpoints[-1].path, "the dry run is the first call"
    assert "was not used" not in job.log and "starting at step 10" not in job.log


def test_closures_of_two_optimizers_make_one_step(tmp_path):
    assert recover(tmp_path, "closures").reports.progress.step == 30


def test_loader_subclass_resumes_and_endless_generator_is_named_early(tmp_path):
    job = recover(tmp_path, "two_sources")
    note = "a recovery computes all earlier items of patches again"
    assert note in job.log[: job.log.index("resuming at step 15")]
    assert note in job.instrumentation.message
