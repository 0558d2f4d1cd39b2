"""Tests how a loop goes on and ends while its checkpoint is written."""

import time

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob

pytestmark = pytest.mark.torch


def create_job(folder, switch, script, *arguments, **settings):
    """Return a job with `support.slow_volume`."""
    (folder / switch).touch()
    text = (SCRIPTS / script).read_text().replace("\nimport torch\n", "\nimport torch, support.slow_volume\n")
    (folder / script).write_text(text)
    command = ["python", script, "--output-dir", OUT, *arguments]
    return ScriptJob(folder, command, env={"CONTROL": str(folder)}, resume_loops=True, **settings)


def test_loop_without_snapshots_waits_for_write(tmp_path):
    settings = {"checkpoint": CheckpointConfig(every_steps=8), "recovers_from_memory": False}
    job = create_job(tmp_path, "pause-12", "large_loop.py", "fsdp", **settings)
    job.start(until=lambda: job.log.count("step 12 of attempt 1") == 2 and job.reports.checkpoints)
    (tmp_path / "pause-12").unlink()
    job.run().assert_restored("volume", 8, repeated_steps=4)


@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
def test_loop_ends_during_write(tmp_path, kind):
    def end_write_after_loop():
        if "step 30 of attempt 1" in job.log and (tmp_path / "slow-28").exists():
            time.sleep(2)
            (tmp_path / "slow-28").unlink()

    checkpoint = CheckpointConfig(every_steps=28)
    job = create_job(tmp_path, "slow-28", "large_loop.py", kind, checkpoint=checkpoint)
    assert job.start(end_write_after_loop) and "was not saved" not in job.log
    assert {path.name for path in job.job_dir.glob("checkpoints/*/step-*")} == {"step-00000028", "step-00000030"}
    again = create_job(tmp_path, "fast", "large_loop.py", kind, checkpoint=checkpoint).run()
    assert "step 1 of" not in again.log and job.digests == again.digests
