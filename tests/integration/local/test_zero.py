"""Tests whole jobs with DeepSpeed ZeRO. The stages and precisions are in `gloo/test_zero_state.py`."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    CLI,
    OUT,
    SCRIPTS,
    LocalRun,
    build_environment,
    find_condition,
    reference_digests,
)

pytestmark = pytest.mark.torch


def add_overlays(names: str) -> dict[str, str]:
    folders = [str(ensure_overlay(name)) for name in names.split()]
    return {"PYTHONPATH": os.pathsep.join([*folders, build_environment()["PYTHONPATH"]])}


def with_pauses(steps: str, line: str) -> list[str]:
    script, *arguments = line.split()
    injector = str(SCRIPTS / "with_engine_pauses.py")
    return ["python", injector, steps, str(SCRIPTS / script), "--output-dir", OUT, *arguments]


def wait_for_pause(run: LocalRun, step: int) -> Path:
    marker = run.job_dir / f"pause-{step}"
    run.wait_until(marker.exists)
    run.wait_until(lambda: run.status.get("state") == "Running")
    return marker


@pytest.mark.parametrize(
    ("line", "overlays"),
    [
        pytest.param(
            "sharded_trainer.py zero2 --steps=42 --bf16",
            "deepspeed-0.19 transformers-4.57",
            id="trainer-old",
            marks=pytest.mark.release,
        ),
        pytest.param("sharded_trainer.py zero3 --steps=42 --bf16 --lora=base", "deepspeed", id="trainer-lora"),
        pytest.param("zero_epochs.py epochs --precision=bf16 --large", "deepspeed", id="epochs-3"),
        pytest.param(
            "zero_epochs.py repeating --stage=2 --precision=fp16",
            "deepspeed-0.19",
            id="repeating-2",
            marks=pytest.mark.release,
        ),
    ],
)
def test_kill_drain_and_loss_of_all_pods(tmp_path: Path, line: str, overlays: str) -> None:
    env = add_overlays(overlays)
    recovery = {"resumeLoops": "trainer" not in line}
    command = with_pauses("9,17,39", line)
    with LocalRun(
        tmp_path, command, workers=2, env=env, recovery=recovery, checkpoint={"everySteps": 5}, snapshot_steps=5
    ) as run:
        wait_for_pause(run, 9)
        run.kill_rank(1)
        marker = wait_for_pause(run, 17)
        run.kill_worker(1, number=signal.SIGTERM)
        time.sleep(2)  # The agent passes the signal on.
        marker.write_text("continue")
        wait_for_pause(run, 39)
        run.kill_worker(0, 1)
        job = run.wait()
    status = job["status"]
    assert status["state"] == "Succeeded"
    events = {event["incarnation"]: event for event in [*status["recovery"]["history"], status["recovery"]["last"]]}
    killed, drained, lost = (events[incarnation] for incarnation in sorted(events))
    assert (killed["method"], killed["restoredStep"]) == ("Memory", 5)
    assert (drained["method"], drained["lostSteps"]) == ("Memory", 0)
    assert drained["restoredStep"] >= 17
    assert lost["method"] == "Checkpoint"
    assert lost["restoredStep"] >= drained["restoredStep"]  # Later checkpoints are committed in the background.
    for kind in ("Recoverable", "RecoveryExact"):
        assert find_condition(job, kind)["status"] == "True", find_condition(job, kind)
    assert run.log.count("wrapper=DeepSpeedEngine") == 2
    assert run.digests == reference_digests(*line.split(), env=env)
    assert status["recovery"]["snapshot"]["bytes"] < 10**7
    assert "is not preloaded" not in run.log
    if recovery["resumeLoops"]:
        export = [*CLI, "export", run.job_dir, tmp_path / "model"]
        result = subprocess.run(export, env=build_environment(), capture_output=True, text=True, check=False)
        assert result.returncode
        assert "the flat weights of DeepSpeed" in result.stderr
