"""Tests what the ranks of a script report if no integration protects it."""

import re

import pytest

from disttrain_contract.messages import Failure, Finding
from support.harness.local_run import SCRIPTS, with_fault
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch


def test_steps_of_many_optimizers(tmp_path):
    job = ScriptJob(tmp_path, ["python", SCRIPTS / "many_optimizers.py", tmp_path], ranks=1).run()
    counts = dict(re.findall(r"case (\w+): (\d+) steps", job.log))
    assert counts == dict.fromkeys(counts, "5") and len(counts) == 10 and " is off" not in job.log
    assert "the weights are NaN after step 50" in job.reports.of(Finding)[-1].message
    assert job.reports.progress.step == 50 and "archive named/" in job.log


def test_nan_in_last_step_is_reported(tmp_path):
    job = ScriptJob(tmp_path, with_fault("nan", 1, 40, "ddp_loop.py")).run()
    assert "the weights are NaN after step 40 on rank 1" in job.reports.of(Finding)[-1].message


def test_rule_keeps_nan_out_of_own_save(tmp_path):
    job = ScriptJob(tmp_path, with_fault("nan", 1, 25, "ddp_loop.py", "--resume"), fails_on_non_finite=True)
    job.run(failures=1)
    assert "NonFinite" in [failure.failure_class for failure in job.reports.of(Failure)]
    assert job.reports.restores[-1].step == 20
    assert job.digests == run_plain(tmp_path, with_fault("none", 0, 0, "ddp_loop.py")).digests
