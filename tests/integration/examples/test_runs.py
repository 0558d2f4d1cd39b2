"""The examples train when they are started as their READMEs describe."""

from __future__ import annotations

import hashlib
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.strategy import StrategyConfig
from support.harness.gloo_ranks import Ranks
from support.harness.local_run import CLI, LocalRun, assert_restored, build_environment
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch

ROOT = Path(__file__).parents[3]


def torchrun(*args: str, **env: str) -> str:
    """Run torchrun with two processes, check that it succeeds and return its output."""
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--standalone", *args]
    environment = build_environment({"PYTHONPATH": f"{ROOT}/trainer_image:{ROOT}/examples", **env})
    return run_python(command, env=environment, cwd=ROOT, timeout=200).stdout


def test_digits_runs_under_torchrun(tmp_path: Path) -> None:
    task = (
        "-m",
        "disttrain_runtime.worker",
        "--entrypoint",
        "digits.task:build",
        "--checkpoints",
        str(tmp_path),
        "--every-steps",
        "10",
    )
    output = torchrun(*task, "--", "--epochs", "1", "--batch-size=96")
    assert re.search(r"^step 1/15  epoch 0  mean loss 2\.\d+", output, re.MULTILINE)
    assert re.search(r"^step 15/15 .* accuracy 0\.\d+$", output, re.MULTILINE)
    assert sorted(p.name for p in (tmp_path / "checkpoints").iterdir()) == ["step-00000010", "step-00000015"]


def test_digits_reaches_90_percent_accuracy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten epochs show that the model learns, although they do not reach the README's final accuracy."""
    config = RunConfig(
        entrypoint="digits.task:build", args=("--epochs", "10"),
        checkpoint=CheckpointConfig(every_steps=50), evaluation=EvaluationConfig(every_steps=75),
    )  # fmt: skip
    monkeypatch.syspath_prepend(str(ROOT / "examples"))
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    assert ranks.reports.progress.metrics["accuracy"] > 0.9
    assert ranks.reports.progress.total_steps == 150


@pytest.mark.parametrize(
    ("entrypoint", "args", "chance"),
    [
        # Always predicting a space would be right for 19% of the characters.
        ("language.task:build", ("--steps=100", "--lr=0.01", "--width=48", "--layers=1"), 0.19),
        ("speech.task:build", ("--epochs=4", "--voices=30"), 0.1),
    ],
)
def test_accuracy_exceeds_chance(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entrypoint: str, args: tuple[str, ...], chance: float
) -> None:
    config = RunConfig(entrypoint=entrypoint, args=args, strategy=StrategyConfig(max_grad_norm=1.0))
    monkeypatch.syspath_prepend(str(ROOT / "examples"))
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit(timeout=200) == [0, 0], ranks.output()
    assert ranks.reports.progress.metrics["accuracy"] > 1.3 * chance


def test_plain_script_resumes_from_checkpoint(tmp_path: Path) -> None:
    script = str(ROOT / "examples" / "text" / "train.py")
    first = torchrun(script, "--steps", "12", "--save-every", "5", "--batch", "4", DISTTRAIN_JOB_DIR=str(tmp_path))
    assert "2 processes" in first
    assert "from step 0" in first
    resumed = torchrun(script, "--steps", "14", "--batch", "4", DISTTRAIN_JOB_DIR=str(tmp_path))
    assert "from step 12" in resumed
    assert re.search(r"validation loss \d\.\d+ after 14 steps", resumed)


def test_ddp_example_learns_under_torchrun() -> None:
    output = torchrun("examples/ddp/train.py", "--epochs=5")
    assert re.search(r"test accuracy 0\.9\d+, weights sha256:", output), output


def test_pipeline_example_recovers_and_exports(tmp_path: Path) -> None:
    command = [str(ROOT / "examples/pipeline/train.py"), "--steps=600"]
    expected = re.findall(r"weights sha256:(\w+)", torchrun(*command))[0]
    recovery = {"resumeLoops": True}
    with LocalRun(tmp_path, ["python", *command], workers=2, recovery=recovery, snapshot_steps=None) as run:
        run.wait_for_log("step 100, loss")
        run.kill_worker(1)
        job = run.wait()
    assert job["status"]["recovery"]["last"]["method"] == "Memory"
    assert_restored(job, repeated_steps=0)  # Only the last stage has losses, and they were lost with its pod.
    assert expected in run.log

    subprocess.run([*CLI, "export", str(run.job_dir), str(tmp_path / "model")], env=build_environment(), check=True)
    model = runpy.run_path(command[0])["build_model"]()
    model.load_state_dict(load_file(tmp_path / "model/model.safetensors"))
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    assert hashlib.sha256(weights).hexdigest() == expected
