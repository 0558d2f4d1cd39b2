"""The data position in streaming libraries after failures, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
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


def build_overlay_environment() -> dict[str, str]:
    return {"PYTHONPATH": f"{ensure_overlay('libraries')}{os.pathsep}{build_environment()['PYTHONPATH']}"}


def run_with_faults(folder: Path, arguments: str, faults: str, *, snapshot_steps: int) -> LocalRun:
    # For the script itself, the fork server would import the libraries of all cases.
    imports = [line for word, line in IMPORTS.items() if word in arguments.split()]
    start = f"runpy.run_path({str(SCRIPTS / SCRIPT)!r}, run_name='__main__')"
    (folder / "main.py").write_text("\n".join(["import runpy", "import torch", *imports, start]))
    command = ["python", folder / "main.py", "--output-dir", OUT, *arguments.split()]
    env = {"FAULTS": faults, **build_overlay_environment()}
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


@pytest.mark.release
@pytest.mark.parametrize("arguments", LIBRARY_CASES)
def test_failures_do_not_change_the_batches(tmp_path, arguments):
    run = run_with_faults(tmp_path, arguments, FAULTS, snapshot_steps=1)
    assert run.digests == reference_digests(SCRIPT, *arguments.split(), env=build_overlay_environment())
    assert run.status["progress"]["step"] == 48
    assert re.findall(r"resuming at step (\d+) from a snapshot", run.log) == ["6", "16", "22", "25"]
    assert re.findall(r"restored from step (\d+)", run.log) == ["35"]
    condition = run.condition("RecoveryExact")
    assert_restored(run.job, repeated_steps=3)
    assert "data position" in condition["message"]
