"""Training goes on while a checkpoint is copied and written, and continues from it with the undisturbed weights."""

import re

import pytest

from disttrain_contract.messages import CheckpointProblem, Finding
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import DEFAULT_CHECKPOINTS, ScriptJob, run_plain

pytestmark = pytest.mark.torch
HELD = ["python", SCRIPTS / "with_held_writes.py"]


def create_job(folder, kind, mode, **settings):
    command = [*HELD, mode, SCRIPTS / "large_states.py", "--output-dir", OUT, kind]
    settings |= {"checkpoint": DEFAULT_CHECKPOINTS, "snapshot_every_steps": 5}
    return ScriptJob(folder, command, env={"FAULT": "kill"}, framework=get_framework(kind), **settings)


def get_framework(kind):
    return kind if kind in ("trainer", "lightning") else None


def find_background_step(job):
    return int(re.search(r"step (\d+) is saved from a copy in the background", job.log)[1])


def list_steps(job):
    return sorted(int(path.name.removeprefix("step-")) for path in job.job_dir.glob("checkpoints/*/step-*"))


def assert_undisturbed(job, kind):
    command = ["python", SCRIPTS / "large_states.py", "--output-dir", OUT, kind]
    assert job.digests == run_plain(job.folder, command, framework=get_framework(kind)).digests


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_training_continues_during_the_write(tmp_path, kind):
    job = create_job(tmp_path, kind, "plain", workers=2)
    assert not job.start()
    step = find_background_step(job)
    writes = re.findall(rf"a thread writes (\S+) of step {step} after (\d+) more steps", job.log)
    expected = {"trainer": {"model.safetensors", "optimizer.pt"}, "lightning": {"model.ckpt"}}
    assert {name for name, _ in writes} == expected[kind]
    assert all(int(steps) >= 2 for _, steps in writes)
    job.memory.clear()
    assert job.run().restores == [f"volume {step}"]
    assert job.recovery.checked and not job.not_restored and not job.recovery.unchecked
    assert_undisturbed(job, kind)


def test_discarded_copy_is_followed_by_another_checkpoint(tmp_path):
    job = create_job(tmp_path, "fsdp", "discard", resume_loops=True)
    assert not job.start()
    (step,) = list_steps(job)
    assert step > find_background_step(job)
    assert not job.reports.of(CheckpointProblem) and "not saved" not in job.log
    job.memory.clear()
    assert job.run().restores == [f"volume {step}"]
    assert_undisturbed(job, "fsdp")


def test_damaged_state_gets_no_checkpoint(tmp_path):
    job = create_job(tmp_path, "protect", "flip")
    assert not job.start()
    assert {finding.failure_class for finding in job.reports.of(Finding)} == {"Divergence"}
    assert find_background_step(job) and not list_steps(job)


def test_failed_write_commits_nothing(tmp_path):
    job = create_job(tmp_path, "protect", "broken")
    assert not job.start()
    assert [problem.step for problem in job.reports.of(CheckpointProblem)] == [find_background_step(job)]
    assert not list_steps(job) and not list(job.job_dir.glob("checkpoints/*/.writing-*"))
