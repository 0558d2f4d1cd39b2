"""Loops with the habits of training libraries resume exactly, and the status says so."""

from __future__ import annotations

import pytest

from tests.support.harness.local_run import ONE_POD, OUT, SCRIPTS, LocalRun, assert_restored, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.more]
SCRIPT = SCRIPTS / "library_habits.py"


def recover(folder, kind, fault="kill", **spec):
    """Return a run that has failed in step 19, and has repeated the steps after step 15."""
    command = ["python", SCRIPT, "--output-dir", OUT, kind]
    recovery = {"resumeLoops": True}
    with LocalRun(
        folder, command, env={"FAULT": fault}, recovery=recovery, snapshot_steps=15, **ONE_POD, **spec
    ) as run:
        job = run.wait()
    assert run.digests == reference_digests(SCRIPT, kind)
    last = run.status["recovery"]["last"]
    assert (last["restoredStep"], last["source"]) == (15, "memory" if fault == "kill" else "volume")
    assert_restored(job, repeated_steps=3)
    return run


def test_dry_run_is_no_part_of_the_recovery(tmp_path):
    run = recover(tmp_path, "dry_run", "pod", checkpoint={"everySteps": 15, "async": False})
    assert "call-0002" in run.status["checkpoint"]["lastCommitted"]["path"], "the dry run is the first call"
    assert "was not used" not in run.log and "starting at step 10" not in run.log


def test_closures_of_two_optimizers_make_one_step(tmp_path):
    assert recover(tmp_path, "closures").status["progress"]["step"] == 30


def test_loader_subclass_resumes_and_endless_generator_is_named_early(tmp_path):
    run = recover(tmp_path, "two_sources")
    note = "a recovery computes all earlier items of patches again"
    assert note in run.log.partition("resuming at step 15")[0]
    assert note in run.status["instrumentation"]["message"]
