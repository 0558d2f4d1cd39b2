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


@pytest.mark.matrix
@pytest.mark.parametrize(
    "arguments",
    [
        "loop passes --plain",
        "loop webdataset --plain",
        "loop datasets",
        "loop datasets --plain",
        "loop litdata",
        "lightning litdata",
        "lightning litdata --loader-workers 2",
        "lightning datasets",
        "lightning webdataset --plain",
        "lightning generators --plain",
        "trainer webdataset",
        "trainer generators",
    ],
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


@pytest.mark.parametrize(
    "arguments",
    [
        "trainer generators --loader-workers 2 --persistent --plain --evaluate --evaluate-first",
        *more("trainer table --loader-workers 1 --persistent --subclass"),
        *more("lightning generators --loader-workers 2 --persistent --plain --evaluate --evaluate-first"),
        *more("trainer generators --loader-workers 2 --persistent --plain --evaluate"),
        *more("lightning generators --loader-workers 1 --persistent --plain --evaluate --reload 1"),
        *more("lightning generators --loader-workers 2 --persistent --plain"),
        *more("trainer table --loader-workers 1 --persistent --subclass --own-skip"),
        *more("trainer generators --loader-workers 2 --persistent --subclass"),
        *more("lightning generators --loader-workers 1 --persistent --plain --evaluate --generator"),
        *more("loop generators --loader-workers 2 --persistent --plain --evaluate"),
        *more("loop generators --loader-workers 2 --persistent --plain"),
        *more("loop rows --loader-workers 2"),
        *more("lightning rows --loader-workers 2"),
        *more("trainer rows --loader-workers 2"),
    ],
)
def test_workers_continue_without_reading_again(tmp_path, arguments):
    run = run_with_faults(tmp_path, arguments, "1:28 0:34", snapshot_steps=5)
    assert run.digests == reference_digests(SCRIPT, *arguments.split())
    assert re.findall(r"resuming at step (\d+)", run.log) == ["25", "30"]
    assert "batches again" not in run.log
    assert run.condition("RecoveryExact")["status"] == "True"


@pytest.mark.more
@pytest.mark.parametrize("options", ["", "--generator"])
def test_recovery_in_an_epoch_without_validation(tmp_path, options):
    arguments = "lightning generators --loader-workers 1 --persistent --plain --evaluate"
    arguments += f" --epochs 4 --validation-epochs 2 {options}"
    run = run_with_faults(tmp_path, arguments, "1:37 0:72 pod:83", snapshot_steps=5)
    assert re.findall(r"resuming at step (\d+) from a snapshot", run.log) == ["35", "70"]
    assert re.findall(r"restored from step (\d+)", run.log) == ["80"]
    assert run.digests == reference_digests(SCRIPT, *arguments.split())
    assert_restored(run.job, repeated_steps=2 + 2 + 3)


@pytest.mark.more
@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_workers_of_an_unfinished_evaluation_are_reported(tmp_path, loop):
    arguments = f"{loop} generators --loader-workers 1 --persistent --plain --evaluate --evaluation-batches 1"
    condition = run_with_faults(tmp_path, arguments, "1:23", snapshot_steps=5).condition("RecoveryExact")
    assert condition["status"] == "Unknown"
    assert re.search(r"the persistent workers of \S+validation", condition["message"])
    assert ("val_dataloaders[0]" in condition["message"]) == (loop == "lightning")


@pytest.mark.more
def test_stream_that_the_script_has_resumed_goes_to_the_snapshot(tmp_path):
    script = "resumed_stream.py"
    recovery = {"resumeLoops": True}
    command = ["python", SCRIPTS / script, "--output-dir", OUT, "--fault", "18"]
    with LocalRun(tmp_path, command, recovery=recovery, snapshot_steps=7, **ONE_POD) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests(script)
    assert re.findall(r"resuming at step (\d+)", run.log) == ["14"]
    assert run.condition("RecoveryExact")["status"] == "True"


@pytest.mark.more
@pytest.mark.parametrize("loop", ["trainer", "lightning", "loop"])
@pytest.mark.parametrize(
    ("source", "step", "message"), [("clock", 48, "the data position"), ("shrinking", 32, "epoch 2 had no batches")]
)
def test_difference_is_reported(tmp_path, loop, source, step, message):
    run = run_with_faults(tmp_path, f"{loop} {source} --plain", "1:22", snapshot_steps=1)
    assert run.status["progress"]["step"] == step
    assert run.condition("RecoveryExact")["status"] == "False"
    assert message in run.condition("RecoveryExact")["message"]
