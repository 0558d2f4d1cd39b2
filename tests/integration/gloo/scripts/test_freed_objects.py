"""Tests that the runtime keeps nothing of a script alive after its loop has ended."""

import re

import pytest

from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob

pytestmark = pytest.mark.torch


def test_loop_frees_model_data_and_workers(tmp_path):
    command = ["python", SCRIPTS / "freed_objects.py"]
    job = ScriptJob(tmp_path, command, ranks=3, resume_loops=True, snapshot_every_steps=1).run()
    assert job.instrumentation.integration == "Loop"
    assert re.findall(r"has left (.*)", job.log) == ["[] and 0 workers"] * 9
