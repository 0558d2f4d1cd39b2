"""Unchanged scripts train with `spec.strategy`, and end with the weights of an undisturbed run after a failure."""

from __future__ import annotations

import pytest

from support.harness.local_run import LocalRun, with_fault

pytestmark = pytest.mark.torch


STRATEGY = ["--synchronization=diLoCo,everySteps=6", "--compression=topK,ratio=0.1"]


def run_loop(folder, fault):
    """Take snapshots after every seventh step, and have the fault in step 26. Step 21 is between two averages."""
    line = ["--workers=2", "--resume-loops", *STRATEGY, "--", *with_fault(fault, 1, 26, "epoch_loop.py")]
    with LocalRun(folder, cli=line, snapshot_steps=7) as run:
        run.wait()
    return run


def test_killed_rank(tmp_path):
    run, undisturbed = run_loop(tmp_path / "killed", "kill"), run_loop(tmp_path / "undisturbed", "none")
    assert (run.exit_code, undisturbed.exit_code) == (0, 0)
    assert (run.status["incarnation"], undisturbed.status["incarnation"]) == (2, 1)
    assert run.digests == undisturbed.digests == dict.fromkeys((0, 1), run.digests[0])
    report = run.status["progress"]["strategy"]
    assert report == undisturbed.status["progress"]["strategy"] and report["method"] == "diLoCo with topK"
    assert report["sentBytesPerStep"] > 0 and report["savedBytesPerStep"] > 0
    assert run.condition("Recoverable")["status"] == "True" and "differ between the ranks" not in run.log
    assert "resuming at step 21 from a snapshot in memory" in run.log
    assert run.condition("RecoveryExact")["status"] == "True"
