"""A program's own loop continues where it has stopped, and ends with the weights that it has under torchrun."""

from __future__ import annotations

import re

import pytest

from tests.support.harness.local_run import OUT, SCRIPTS, LocalRun, find_condition, reference_digests

pytestmark = pytest.mark.torch
more = pytest.mark.more


def list_restores(run):
    found = re.findall(r"resuming at step (\d+)|restored from step (\d+)", run.log)
    return [f"memory {memory}" if memory else f"checkpoint {saved}" for memory, saved in found]


@pytest.mark.parametrize(
    ("kind", "ranks", "faults", "restores"),
    [
        (
            "epochs",
            3,
            "1:forward:3 0:update:6 2:evaluation:8 1:forward:13 0+1+2:forward:19",
            ["memory 2", "memory 6", "memory 8", "memory 12", "checkpoint 15"],
        ),
        ("iterator", 2, "1:forward:4 0:evaluation:8 1:update:11 0+1:forward:18", None),
        pytest.param("workers", 2, "1:forward:7 0:update:11 0+1:forward:18", None, marks=more),
        pytest.param("sharded", 2, "1:forward:9 0:update:16", None, marks=more),
        pytest.param("accelerate", 2, "1:forward:3 0:update:6 1:evaluation:8 0+1:forward:18", None, marks=more),
        pytest.param("fabric", 2, "1:forward:3 0:update:6 1:evaluation:8 0+1:forward:18", None, marks=more),
    ],
    ids=lambda value: value if isinstance(value, str) and ":" not in value else "",
)
def test_loop_continues_exactly(tmp_path, kind, ranks, faults, restores):
    command = ["python", SCRIPTS / "own_loops.py", "--output-dir", OUT, kind]
    spec = {"workers": 1, "processesPerWorker": ranks, "checkpoint": {"everySteps": 5}}
    recovery = {"resumeLoops": True}
    with LocalRun(tmp_path, command, env={"FAULTS": faults, "STEP_SECONDS": "0.1"}, recovery=recovery, **spec) as run:
        job = run.wait()

    assert job["status"]["state"] == "Succeeded"
    assert job["status"]["instrumentation"]["integration"] == "Loop"
    assert run.digests == reference_digests("own_loops.py", kind, ranks=ranks)
    assert len(list_restores(run)) == len(faults.split())
    assert restores in (None, list_restores(run))
    assert find_condition(job, "Recoverable")["status"] == "True"
    assert find_condition(job, "RecoveryExact")["status"] == "True"
