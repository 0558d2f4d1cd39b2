"""Tests whole jobs with DeepSpeed ZeRO. The stages and precisions are in `gloo/test_zero_state.py`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from tests.support.harness.local_run import (
    CLI,
    OUT,
    SCRIPTS,
    LocalRun,
    build_environment,
    find_condition,
    reference_digests,
    with_fault,
)

pytestmark = [pytest.mark.torch, pytest.mark.timeout(500)]


def add_overlays(names: str = "deepspeed") -> dict[str, str]:
    folders = [str(ensure_overlay(name)) for name in names.split()]
    return {"PYTHONPATH": os.pathsep.join([*folders, build_environment()["PYTHONPATH"]])}


def with_pauses(steps: str, line: str) -> list[str]:
    script, *arguments = line.split()
    injector = str(SCRIPTS / "with_engine_pauses.py")
    return ["python", injector, steps, str(SCRIPTS / script), "--output-dir", OUT, *arguments]


def wait_for_pause(run: LocalRun, step: int) -> Path:
    marker = run.job_dir / f"pause-{step}"
    run.wait_until(marker.exists, timeout=200)
    run.wait_until(lambda: run.status.get("state") == "Running")
    return marker


@pytest.mark.more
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


@pytest.mark.more
def test_second_job_reports_untested_version_and_saved_clipping(tmp_path: Path) -> None:
    spec = {"workers": 1, "processesPerWorker": 2, "env": add_overlays(), "checkpoint": {"resume": "Always"}}
    recovery = {"fromMemory": False, "rules": [{"onReason": "Signal", "action": "Fail"}]}
    script = tmp_path / "train.py"
    source = (SCRIPTS / "sharded_trainer.py").read_text()
    script.write_text(source)
    with LocalRun(
        tmp_path, with_fault("kill", 1, 27, script, "zero2"), recovery=recovery, snapshot_steps=1, **spec
    ) as run:
        run.wait()
    script.write_text(f"import deepspeed\ndeepspeed.__version__ = '0.99.0'\n{source}")
    with LocalRun(
        tmp_path, with_fault("none", 0, 0, script, "zero2", "--clipping=0.5"), snapshot_steps=1, **spec
    ) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert "returns to the last checkpoint: DeepSpeed 0.99.0 is not one of the tested versions" in json.dumps(status)
    assert "gradient_clipping is 1.0 instead of 0.5" in json.dumps(status)
    assert run.digests == reference_digests("sharded_trainer.py", "zero2", env=spec["env"])


@pytest.mark.more
def test_loop_reports_untested_version_at_start(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(f"import deepspeed\ndeepspeed.__version__ = '0.99.0'\n{(SCRIPTS / 'zero_loop.py').read_text()}")
    command = with_pauses("3", f"{script} --stage=2")
    with LocalRun(
        tmp_path,
        command,
        workers=1,
        processesPerWorker=2,
        env=add_overlays(),
        recovery={"resumeLoops": True},
        snapshot_steps=1,
    ) as run:
        marker = wait_for_pause(run, 3)
        run.wait_until(lambda: "DeepSpeed 0.99.0 is not one of the tested" in json.dumps(run.status), timeout=30)
        assert "only its own checkpoints" in json.dumps(run.status)
        marker.write_text("continue")
        assert run.wait()["status"]["state"] == "Succeeded"
