"""A loop keeps its weights when its job is resized, and if it cannot return to its position."""

from __future__ import annotations

import re
import signal

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "loop_changes.py"
ELASTIC = {
    "workers": 2,
    "elastic": {"minWorkers": 1, "maxWorkers": 2},
    "checkpoint": None,
    "env": {"STEP_SECONDS": "0.5"},
}


def start(folder, *, kind="", ranks=2, snapshot_steps=None, allows_batch_change=False, allows_incomplete=False, **spec):
    recovery = {"resumeLoops": True, "rules": [{"onReason": "CodeError", "action": "Fail"}]}
    recovery |= {"allowBatchChange": allows_batch_change, "allowIncomplete": allows_incomplete}
    spec = {"workers": 1, "processesPerWorker": ranks, **spec}
    command = ["python", SCRIPT, f"--kind={kind}"]
    return LocalRun(folder, command, recovery=recovery, snapshot_steps=snapshot_steps, **spec)


def list_steps(run):
    assert run.status["state"] == "Succeeded"
    return list(map(int, re.findall(r"computing (\d+)", run.log)))


def assert_epoch_restarted(run, cause):
    exact = run.condition("RecoveryExact")
    assert (exact["status"], exact["reason"]) == ("False", "StateNotRestored")
    assert f"{cause}, so the interrupted epoch starts again" in exact["message"]
    assert {"weights and buffers", "optimizer state"} <= {*run.status["recovery"]["checks"]["checked"]}


def test_lost_position_keeps_the_snapshot_if_allowed(tmp_path):
    faults = {"FAULTS": "1@16 - - 1@29"}
    with start(
        tmp_path, kind="fails-to-seek", checkpoint=None, env=faults, snapshot_steps=13, allows_incomplete=True
    ) as run:
        run.wait()
    first, second = *run.status["recovery"]["history"], run.status["recovery"]["last"]
    assert (first["source"], first["restoredStep"], first["plainResume"]) == ("memory", 13, True)
    assert "ZeroDivisionError" in first["fallback"]
    assert (second["restoredStep"], second.get("plainResume")) == (26, None)
    assert run.digests == reference_digests(SCRIPT, "--repeat-after=13")
    assert_epoch_restarted(run, "the loop cannot return to it")


def test_elastic_job_shrinks_and_grows_if_allowed(tmp_path):
    with start(tmp_path, ranks=1, allows_batch_change=True, **ELASTIC) as run:
        run.wait_for_log("computing 3")
        run.kill_worker(1, number=signal.SIGTERM)
        run.wait()
    steps = list_steps(run)
    assert [*dict.fromkeys(steps)] == [*range(1, steps[-1] + 1)] and f"world=2 step={steps[-1]}" in run.log
    assert len(steps) - steps[-1] <= 4, "each of the two stops may make two steps after its save"
    assert "global batch from 8 to 4" in run.log
    assert "global batch from 4 to 8" in run.status["instrumentation"]["message"]
    assert_epoch_restarted(run, "the number of ranks has changed")
