"""The data position of each kind of loop after failures, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from tests.support.cases import more
from tests.support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
)

pytestmark = pytest.mark.torch

SCRIPT = "data_sources.py"
LIBRARIES = ("webdataset", "datasets", "litdata")
LIBRARY_CASES = (
    "loop datasets",
    "loop litdata",
    "lightning litdata --loader-workers 2",
    "lightning datasets",
    "trainer webdataset",
)
IMPORTS = {name: f"import {name}" for name in ("lightning", *LIBRARIES)} | {
    "trainer": "from transformers import Trainer"
}
FAULTS = "1:6 0:16 1:22 0:25 pod:38"
"""In the first epoch, at its end, twice in a later epoch, and with the loss of the snapshots."""


def build_overlay_environment(arguments: str) -> dict[str, str]:
    if not set(LIBRARIES) & set(arguments.split()):
        return {}
    return {"PYTHONPATH": f"{ensure_overlay('libraries')}{os.pathsep}{build_environment()['PYTHONPATH']}"}


def run_with_faults(folder: Path, arguments: str, faults: str, *, snapshot_steps: int) -> LocalRun:
    # For the script itself, the fork server would import the libraries of all cases.
    imports = [line for word, line in IMPORTS.items() if word in arguments.split()]
    start = f"runpy.run_path({str(SCRIPTS / SCRIPT)!r}, run_name='__main__')"
    (folder / "main.py").write_text("\n".join(["import runpy", "import torch", *imports, start]))
    command = ["python", folder / "main.py", "--output-dir", OUT, *arguments.split()]
    env = {"FAULTS": faults, **build_overlay_environment(arguments)}
    recovery = {"budget": {"failures": 20}, "resumeLoops": arguments.startswith("loop")}
    with LocalRun(
        folder,
        command,
        env=env,
        checkpoint={"everySteps": 5},
        recovery=recovery,
        snapshot_steps=snapshot_steps,
        **ONE_POD,
    ) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert set(re.findall(r"fault: (\S+)", run.log)) == set(faults.split())
    return run


@pytest.mark.parametrize(
    "arguments",
    [*more("loop passes --plain"), *(pytest.param(case, marks=pytest.mark.release) for case in LIBRARY_CASES)],
)
def test_failures_do_not_change_the_batches(tmp_path, arguments):
    run = run_with_faults(tmp_path, arguments, FAULTS, snapshot_steps=1)
    assert run.digests == reference_digests(SCRIPT, *arguments.split(), env=build_overlay_environment(arguments))
    assert run.status["progress"]["step"] == 48
    assert re.findall(r"resuming at step (\d+) from a snapshot", run.log) == ["6", "16", "22", "25"]
    assert re.findall(r"restored from step (\d+)", run.log) == ["35"]
    condition = run.condition("RecoveryExact")
    assert_restored(run.job, repeated_steps=3)
    assert "data position" in condition["message"]
    assert "number of steps" in condition["message"]


@pytest.mark.more
@pytest.mark.parametrize(
    "arguments",
    [
        "trainer generators --loader-workers 2 --persistent --plain --evaluate --evaluate-first",
        "trainer table --loader-workers 1 --persistent --subclass",
        "trainer rows --loader-workers 2",
        "lightning generators --loader-workers 2 --persistent --plain --evaluate --evaluate-first",
        "loop generators --loader-workers 2 --persistent --plain --evaluate",
    ],
)
def test_workers_continue_without_reading_again(tmp_path, arguments):
    run = run_with_faults(tmp_path, arguments, "1:28 0:34", snapshot_steps=5)
    assert run.digests == reference_digests(SCRIPT, *arguments.split())
    assert re.findall(r"resuming at step (\d+)", run.log) == ["25", "30"]
    assert "batches again" not in run.log
    assert run.condition("RecoveryExact")["status"] == "True"


@pytest.mark.more
def test_recovery_in_an_epoch_without_validation(tmp_path):
    arguments = "lightning generators --loader-workers 1 --persistent --plain --evaluate"
    arguments += " --epochs 4 --validation-epochs 2 --generator"
    run = run_with_faults(tmp_path, arguments, "1:37 0:72 pod:83", snapshot_steps=5)
    assert re.findall(r"resuming at step (\d+) from a snapshot", run.log) == ["35", "70"]
    assert re.findall(r"restored from step (\d+)", run.log) == ["80"]
    assert run.digests == reference_digests(SCRIPT, *arguments.split())
    assert_restored(run.job, repeated_steps=2 + 2 + 3)


@pytest.mark.more
def test_workers_of_an_unfinished_evaluation_are_reported(tmp_path):
    arguments = "lightning generators --loader-workers 1 --persistent --plain --evaluate --evaluation-batches 1"
    condition = run_with_faults(tmp_path, arguments, "1:23", snapshot_steps=5).condition("RecoveryExact")
    assert condition["status"] == "Unknown"
    assert re.search(r"the persistent workers of \S+validation", condition["message"])
    assert "val_dataloaders[0]" in condition["message"]


@pytest.mark.more
@pytest.mark.parametrize(
    ("loop", "source", "step", "message"),
    [("trainer", "clock", 48, "the data position"), ("loop", "shrinking", 32, "epoch 2 had no batches")],
)
def test_difference_is_reported(tmp_path, loop, source, step, message):
    run = run_with_faults(tmp_path, f"{loop} {source} --plain", "1:22", snapshot_steps=1)
    assert run.status["progress"]["step"] == step
    assert run.condition("RecoveryExact")["status"] == "False"
    assert message in run.condition("RecoveryExact")["message"]
