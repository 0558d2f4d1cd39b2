"""Tests that loops with DeepSpeed ZeRO and FSDP2 keep their wrapper and their result after a recovery."""

import re

import pytest

from support.harness.local_run import with_fault
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch


def assert_recovers(folder, line, framework, wrapper, *, completed):
    command = with_fault("kill", 1, 14, *line.split())
    job = ScriptJob(folder, command, framework=framework, resume_loops=True, snapshot_every_steps=5).run(failures=1)
    assert job.restores in (["memory 10"], ["memory 11"], ["memory 12"])  # A snapshot follows the script's save.
    step = job.recovery.step
    job.assert_restored("memory", step, repeated_steps=completed - step)
    assert job.reports.progress.step == 20
    assert re.findall(r"wrapper=(\w+)", job.log) == [wrapper] * 2
    assert job.digests == run_plain(folder, with_fault("none", 0, 0, *line.split()), framework=framework).digests


def test_zero_recovers_from_memory(tmp_path):
    """The kill follows the step of the inner optimizer, so the engine does not complete update 14."""
    assert_recovers(tmp_path, "sharded_accelerate.py zero3", "deepspeed", "DeepSpeedEngine", completed=13)


@pytest.mark.parametrize("line", ["sharded_accelerate.py fsdp", "fsdp_loop.py --gathered"], ids=["accelerate", "loop"])
def test_fsdp_recovers_from_memory(tmp_path, line):
    assert_recovers(tmp_path, line, None, "FSDPSequential", completed=14)
