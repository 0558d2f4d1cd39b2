"""A job that repeats steps ends with the files of one that does not, and its logs have every step."""

import pytest

from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every
from support.written_files import assert_written_files

pytestmark = [pytest.mark.torch, pytest.mark.more]


def create_job(folder, framework, faults, checkpoint):
    command = ["python", SCRIPTS / "file_writers.py", framework]
    settings = {"checkpoint": checkpoint, "snapshot_every_steps": 5}
    return ScriptJob(folder, command, framework=framework, ranks=1, env={"FAULTS": faults}, **settings)


def test_recoveries_from_memory(tmp_path):
    job = create_job(tmp_path, "lightning", "kill@9 kill@14", save_every(1000)).run(failures=2)
    assert job.restores == ["memory 5", "memory 10"]
    assert_written_files(job.job_dir)


def test_new_job_from_checkpoint(tmp_path):
    lost = create_job(tmp_path, "trainer", "wait@14", save_every(8))
    assert not lost.start(until=lambda: "reached the fault" in lost.log)
    job = create_job(tmp_path, "trainer", "", save_every(8)).run()
    assert job.restores == ["volume 10"]
    assert_written_files(job.job_dir)
