"""A job recovers from a snapshot that was copied in the background, and ends with the undisturbed weights."""

import pytest

from disttrain_contract.messages import Finding, Progress
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch


def run_job(folder, kind, fault, framework=None):
    command = ["python", SCRIPTS / "large_states.py", "--output-dir", OUT, kind]
    job = ScriptJob(folder, command, env={"FAULT": fault}, framework=framework, snapshot_every_steps=5)
    assert not job.start()
    assert next(each.snapshot for each in job.reports.of(Progress) if each.snapshot).blocking_reason is None
    assert job.run().digests == run_plain(folder, command, framework=framework).digests
    return job


def test_kill(tmp_path):
    job = run_job(tmp_path, "zero", "kill", "deepspeed")
    assert job.restores in (["memory 15"], ["memory 20"]), "a discarded copy is followed by a snapshot at another step"
    step = job.recovery.step
    job.assert_restored("memory", step, repeated_steps=24 - step)


def test_damaged_state_gets_no_snapshot(tmp_path):
    job = run_job(tmp_path, "protect", "flip")
    assert job.restores == ["memory 15"]
    assert {finding.failure_class for finding in job.reports.of(Finding)} == {"Divergence"}
