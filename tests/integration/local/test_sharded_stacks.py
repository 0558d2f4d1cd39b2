"""Tests that DeepSpeed ZeRO keeps its wrapper and its result under each launcher."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    ONE_POD,
    LocalRun,
    build_environment,
    find_condition,
    reference_digests,
    with_fault,
)

pytestmark = pytest.mark.torch
ENGINE = "DeepSpeedEngine"


def build_deepspeed_environment() -> dict[str, str]:
    overlay = ensure_overlay("deepspeed")
    base = build_environment()
    return {"PYTHONPATH": f"{overlay}{os.pathsep}{base['PYTHONPATH']}", "PATH": f"{base['PATH']}:{overlay}/bin"}


def assert_recovered(run: LocalRun, digests: dict[int, str]) -> None:
    """Check a job of 20 steps that has saved step 10 and has lost a rank in step 13."""
    status = run.wait()["status"]
    assert (status["state"], status["incarnation"], status["progress"]["step"]) == ("Succeeded", 2, 20)
    assert re.findall(r"wrapper=(\w+)", run.log) == [ENGINE] * 2
    assert run.digests == digests
    assert status["recovery"]["last"]["lostSteps"] <= 3
    assert "fixedWorkers" in status["instrumentation"]


def test_accelerate_launch_keeps_deepspeed(tmp_path: Path) -> None:
    env = build_deepspeed_environment()
    digests = reference_digests("sharded_accelerate.py", "zero2", env=env)
    (tmp_path / "config.yaml").write_text(
        "compute_environment: LOCAL_MACHINE\ndistributed_type: DEEPSPEED\nnum_machines: 1\nnum_processes: 2\n"
        "deepspeed_config: {zero_stage: 2, gradient_accumulation_steps: 1}\n"
    )
    script = with_fault("kill", 1, 13, "sharded_accelerate.py", "configured")[1:]
    with LocalRun(
        tmp_path, ["accelerate", "launch", "--config_file=config.yaml", *script], workers=1, env=env, snapshot_steps=1
    ) as run:
        assert_recovered(run, digests)


def test_deepspeed_line_on_two_workers(tmp_path: Path) -> None:
    env = build_deepspeed_environment()
    digests = reference_digests("zero_loop.py", env=env)
    (tmp_path / ".deepspeed_env").write_text("EXPORTED=yes\n")
    (tmp_path / "train.py").write_text(
        "import os, runpy, sys\nassert os.environ['EXPORTED'] == 'yes'\n"
        "sys.argv = [*sys.argv[2:], sys.argv[1]]\nrunpy.run_path(sys.argv[0])\n"
    )
    script = with_fault("kill", 1, 25, "zero_loop.py")[1:]
    command = ["deepspeed", "--hostfile=hosts", "--num_nodes=2", "--num_gpus", "1", "train.py", *script]
    with LocalRun(tmp_path, command, workers=2, env=env, snapshot_steps=1) as run:
        assert_recovered(run, digests)
    assert run.log.count(f"{ENGINE} local_rank=0") == 2


def test_rerun_with_other_size_fails_once(tmp_path: Path) -> None:
    env = build_deepspeed_environment()
    command = with_fault("kill", 0, 25, "sharded_trainer.py", "zero2")
    recovery = {"rules": [{"onReason": "Signal", "action": "Fail"}]}
    with LocalRun(tmp_path, command, env=env, recovery=recovery, snapshot_steps=1, **ONE_POD) as run:
        run.wait()
    with LocalRun(tmp_path, command, workers=1, env=env, snapshot_steps=1) as run:
        job = run.wait()
    failed = find_condition(job, "Failed")
    assert (failed["reason"], job["status"]["incarnation"]) == ("InexactRecovery", 1)
    assert "needs the same number of ranks, 2, but the job has 1" in failed["message"]
