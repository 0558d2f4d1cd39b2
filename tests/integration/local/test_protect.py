"""Jobs that call `disttrain_runtime.protect`. Each control is the same script under torchrun, where it does nothing."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, assert_restored, find_condition, reference_digests
from support.scenarios.trainer_examples import LIBRARIES, count_added_lines, run_example

pytestmark = pytest.mark.torch
SCRIPT = "protected_loops.py"


@pytest.mark.quick
def test_kills_in_and_after_the_block(tmp_path: Path) -> None:
    command = ["python", str(SCRIPTS / SCRIPT), "engine"]
    with LocalRun(tmp_path, command, env={"DIE": "1@19 1@41"}, snapshot_steps=5, **ONE_POD) as run:
        job = run.wait()
    assert job["status"]["incarnation"] == 3
    steps = list(map(int, re.findall(r"rank 0 has made step (\d+)", run.log)))
    assert steps == [*range(1, 19), *range(16, 41)]
    assert_restored(job, repeated_steps=3)
    assert find_condition(job, "Recoverable")["status"] == "True"
    assert run.digests == reference_digests(SCRIPT, "engine")


@pytest.mark.release
@pytest.mark.parametrize("library", LIBRARIES)
def test_library_example_survives_kill_and_stop(tmp_path: Path, library: str) -> None:
    outcome = run_example(library, tmp_path)
    assert outcome.exact_faults == 2, outcome
    assert outcome.exact.startswith("True") and outcome.recoverable.startswith("True"), outcome
    assert 0 < count_added_lines(library) <= 20
