"""Tests that a job continues from its snapshot when all of its pods are replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, assert_restored, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = "loop_with_dead_mount.py"


def test_snapshot_survives_replacement_of_all_pods_without_volume(tmp_path: Path) -> None:
    pod = {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}
    with LocalRun(
        tmp_path,
        ["python", str(SCRIPTS / SCRIPT)],
        snapshot_steps=7,
        env={"MARKERS": str(tmp_path)},
        workers=2,
        processesPerWorker=1,
        checkpoint=None,
        recovery={"resumeLoops": True},
        template={"spec": {"containers": [{"name": "trainer", "env": [pod]}]}},
    ) as run:
        job = run.wait()
    last = job["status"]["recovery"]["last"]
    assert (last["response"], last["source"], last["restoredStep"]) == ("ReplacePods", "memory", 7)
    assert_restored(job, repeated_steps=3)
    assert run.digests == reference_digests(SCRIPT)
