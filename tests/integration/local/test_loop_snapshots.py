"""A program's own loop repeats the steps since its snapshot, and ends with the weights that it has under torchrun."""

from __future__ import annotations

import re

import pytest

from support.harness.local_run import (
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    reference_digests,
)

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "loop_snapshots.py"


def run_loop(folder, kind, faults, snapshot_steps, *, recovery=None, **spec):
    recovery = {"resumeLoops": True, **(recovery or {})}
    if kind == "local_steps":  # The faults count the restarts, and replicas that begin to differ would add one.
        recovery["rules"] = [{"onReason": "Divergence", "action": "Warn"}]
    env = {"FAULTS": faults, "STEP_SECONDS": "0.05"}
    with LocalRun(
        folder,
        ["python", SCRIPT, "--output-dir", OUT, kind],
        env=env,
        recovery=recovery,
        snapshot_steps=snapshot_steps,
        **spec,
    ) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    return run


def list_restores(run):
    found = re.findall(r"resuming at step (\d+)|restored from step (\d+)", run.log)
    return [("memory", int(memory)) if memory else ("volume", int(saved)) for memory, saved in found]


def assert_exact(run, kind, *, repeated_steps, ranks=2):
    assert run.digests == reference_digests(SCRIPT, kind, ranks=ranks)
    assert_restored(run.job, repeated_steps=repeated_steps)


def test_error_deadlock_and_lost_pod_recover_from_memory(tmp_path):
    """The ranks have different weights by the time that a pod is lost."""
    faults = "raise@8 deadlock@13 pod@19"
    run = run_loop(tmp_path, "local_steps", faults, 5, recovery={"hangTimeoutSeconds": 5}, workers=2)
    assert list_restores(run) == [("memory", 5), ("memory", 10), ("memory", 15)]
    assert_exact(run, "local_steps", repeated_steps=2 + 2 + 3)


def test_unseeded_frozen_layer_of_one_rank_falls_back_once(tmp_path):
    run = run_loop(tmp_path, "frozen", "kill@9", 5, workers=1, checkpoint={"everySteps": 6, "async": False})
    assert list_restores(run)[-1] == ("volume", 6) and "frozen weights" in run.status["recovery"]["last"]["fallback"]
    assert run.status["recovery"]["snapshot"]["bytes"] > 4 * 2100 * 2100, "later snapshots copy the layer"
    assert_exact(run, "frozen", ranks=1, repeated_steps=2)
