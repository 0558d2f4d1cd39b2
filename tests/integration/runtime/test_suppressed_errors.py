"""Tests that an exception which the runtime suppresses fails the test that caused it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from support.harness.local_run import build_environment

TESTS = """
import os, subprocess, sys
import pytest
from support.harness.local_run import LocalRun
from support.suppressed_errors import record_from_output

IMPORTS = "from disttrain_runtime.rank.features import Feature, guarded, switch_off; "
RAISES = IMPORTS + "guarded(Feature.PIP_LOCK)(lambda: 1 / 0)()"
SWITCHES_OFF = IMPORTS + "switch_off(Feature.PIP_LOCK, 'it is not needed')"

def run_as_pod(code):
    env = {"PYTHONPATH": os.environ["PYTHONPATH"]}
    record_from_output(subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True).stderr)

def test_in_process():
    exec(RAISES)

def test_local_job(tmp_path):
    with LocalRun(tmp_path, ["python", "-c", RAISES], workers=1, snapshot_steps=None) as run:
        run.wait()

def test_pod():
    run_as_pod(RAISES)

def test_without_exception():
    run_as_pod(SWITCHES_OFF)

@pytest.mark.suppresses("pip install is off: ZeroDivisionError")
def test_expected():
    subprocess.run([sys.executable, "-c", RAISES])

@pytest.mark.suppresses("pip install is off: OSError")
def test_other_expected():
    subprocess.run([sys.executable, "-c", RAISES])
"""


def test_only_unexpected_exceptions_fail(tmp_path: Path) -> None:
    (tmp_path / "test_cases.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "support.suppressed_errors", f"--basetemp={tmp_path}/temp"]
    environment = build_environment({"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout
    failed = re.findall(r"^ERROR test_cases.py::test_(\w+)", output, re.MULTILINE)
    assert failed == ["in_process", "local_job", "pod", "other_expected"] and "6 passed" in output, output
