"""Tests the command that runs the agent on the local machine."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from disttrain_contract.env import WorkerEnv
from disttrain_runtime.agent.trial import build_trial_environment
from tests.support.harness.agent_process import ROOT

TASK = """
import torch
from disttrain_runtime.task import Task

def build() -> Task:
    data = torch.utils.data.TensorDataset(torch.randn(8, 2), torch.randn(8, 1))
    return Task(
        model=torch.nn.Linear(2, 1), train_data=data, loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1), batch_size=4, steps=3,
    )
"""


def run_trial(*arguments: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "disttrain_runtime.agent.trial", *arguments],
        env=dict(os.environ) | {"PYTHONPATH": str(ROOT / "trainer_image")},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        cwd=cwd,
    )


def test_script_runs_as_in_pod(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import os, sys; print(os.environ['RANK'], sys.argv[1:], flush=True)")
    result = run_trial("--processes=2", "--volume=keep", "--", sys.executable, "train.py", "--lr", "1", cwd=tmp_path)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "[rank 1] 1 ['--lr', '1']\n" in result.stdout
    assert (tmp_path / "keep/trial/logs/incarnation-0001/rank-0.log").exists()


def test_exit_code_is_passed_on(tmp_path: Path) -> None:
    assert run_trial("--", sys.executable, "-c", "raise SystemExit(5)", cwd=tmp_path).returncode == 5


def test_task_receives_arguments() -> None:
    run = WorkerEnv.from_env(
        build_trial_environment(["--entrypoint", "digits:build", "--seed=3", "--", "--lr", "1"])
    ).run
    assert (run.entrypoint, run.command, run.args, run.seed) == ("digits:build", (), ("--lr", "1"), 3)


@pytest.mark.torch
def test_entrypoint_trains_without_volume(tmp_path: Path) -> None:
    (tmp_path / "tiny.py").write_text(TASK)
    result = run_trial("--entrypoint", "tiny:build", cwd=tmp_path)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "exiting: finished" in result.stdout
    assert {path.name for path in tmp_path.iterdir()} <= {"tiny.py", "__pycache__"}


@pytest.mark.parametrize(
    ("options", "every_steps"), [([], None), (["--volume=keep"], 100), (["--volume=keep", "--every-steps=7"], 7)]
)
def test_checkpoint_interval(options: list[str], every_steps: int | None) -> None:
    run = WorkerEnv.from_env(build_trial_environment(["--entrypoint", "digits:build", *options])).run
    assert run.checkpoint.every_steps == every_steps


def test_every_steps_requires_volume(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        build_trial_environment(["--entrypoint", "digits:build", "--every-steps=7"])
    assert "add --volume DIR" in capsys.readouterr().err


def test_missing_command_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        build_trial_environment([])
    assert "nothing to run" in capsys.readouterr().err
