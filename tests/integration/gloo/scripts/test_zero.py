"""Tests what the ranks report about an untested version of DeepSpeed, and about settings from its checkpoint."""

import shutil

import pytest

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import Instrumentation
from support.harness.local_run import SCRIPTS, with_fault
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch

UNTESTED = "import deepspeed\ndeepspeed.__version__ = '0.99.0'\n"


def test_second_job_reports_untested_version_and_saved_clipping(tmp_path):
    options = {"framework": "deepspeed", "checkpoint": CheckpointConfig(every_steps=1000, resume="Always")}
    script = tmp_path / "train.py"
    shutil.copy(SCRIPTS / "sharded_trainer.py", script)
    plain = run_plain(tmp_path, with_fault("none", 0, 0, script, "zero2"), framework="deepspeed")
    first = ScriptJob(tmp_path, with_fault("kill", 1, 27, script, "zero2"), recovers_from_memory=False, **options)
    assert not first.start()
    script.write_text(UNTESTED + script.read_text())
    job = ScriptJob(tmp_path, with_fault("none", 0, 0, script, "zero2", "--clipping=0.5"), **options).run()
    message = job.instrumentation.message
    assert "returns to the last checkpoint: DeepSpeed 0.99.0 is not one of the tested versions" in message
    assert "gradient_clipping is 1.0 instead of 0.5" in message
    assert job.digests == plain.digests


def test_loop_reports_untested_version_at_start(tmp_path):
    def continue_after_report():
        for each in job.reports.of(Instrumentation, 0):
            if "DeepSpeed 0.99.0 is not one of the tested" in each.message:
                gate.touch()

    script, gate = tmp_path / "train.py", tmp_path / "gate"
    script.write_text(UNTESTED + (SCRIPTS / "zero_loop.py").read_text())
    command = with_fault("pause", 1, 6, script)  # Each update has two optimizer steps.
    job = ScriptJob(tmp_path, command, env={"FAULT_GATE": str(gate)}, framework="deepspeed", resume_loops=True)
    assert job.start(continue_after_report) and "fault: pause" in job.log
    assert "only its own checkpoints" in job.instrumentation.message
