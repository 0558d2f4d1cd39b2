"""Tests that an outage and an eviction keep the snapshot, with the real planner, agents and ranks."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.more]

SCRIPT = SCRIPTS / "loop_reward_server.py"


def test_outage_recovers_from_memory(tmp_path: Path) -> None:
    """Three failures would give up a snapshot that had caused them, and would end a job with a bug."""
    arguments, interval, restored = ["--own-error"], 4, 12
    options = ["--workers=2", "--resume-loops"]
    with LocalRun(
        tmp_path, cli=[*options, "--", "python", str(SCRIPT), "--failures=3", *arguments], snapshot_steps=interval
    ) as run:
        recovery = run.wait()["status"]["recovery"]
    assert [
        (event["class"], event["source"], event["restoredStep"], event["lostSteps"], event.get("fallback"))
        for event in (*recovery["history"], recovery["last"])
    ] == [("Outage", "memory", restored, 12 - restored, None)] * 3
    assert recovery["snapshot"]["everySteps"] == interval
    assert run.digests == reference_digests(SCRIPT)


def test_eviction_without_volume_loses_no_step(tmp_path: Path) -> None:
    spec = {"workers": 2, "checkpoint": None, "recovery": {"resumeLoops": True}}
    with LocalRun(tmp_path, ["python", str(SCRIPT)], env={"STEP_SECONDS": "0.2"}, snapshot_steps=1000, **spec) as run:
        run.wait_for_step(1)
        run.kill_worker(0, number=signal.SIGTERM)
        status = run.wait()["status"]
    last, stopped = status["recovery"]["last"], int(run.wait_for_log(r"stopped at step (\d+) after SIGTERM")[1])
    assert (last["source"], last["restoredStep"], last["lostSteps"], status["attempts"]) == ("memory", stopped, 0, 0)
    assert run.digests == reference_digests(SCRIPT)
