"""Tests `disttrain verify --local` with real ranks."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from benchmarks.compatibility.catalog import RECIPES, Recipe, verify_recipe
from support.harness.local_run import CLI, ROOT, SCRIPTS, build_environment

pytestmark = [pytest.mark.torch, pytest.mark.timeout(900)]


def run_verify(directory: Path, *arguments: str, code: int) -> subprocess.CompletedProcess[str]:
    command = [*CLI, "verify", "--local", "--timeout=200", *arguments]
    done = subprocess.run(command, cwd=directory, env=build_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def test_forgotten_average_is_found(tmp_path: Path) -> None:
    shutil.copy(SCRIPTS / "forgets_average.py", tmp_path / "train.py")
    (tmp_path / ".gitignore").write_text("*.pt\n")
    (tmp_path / "state-0.pt").write_text("an earlier result")
    arguments = ("--processes-per-worker=2", "--steps=8", "-o", "json", "--", "python", "train.py", "state")
    report = json.loads(run_verify(tmp_path, *arguments, code=1).stdout)
    wrong = ("Different", "the final weights on rank 0: Linear.weight")
    assert [(row["fault"], row["lostSteps"], row["verdict"], row["detail"]) for row in report["faults"]] == [
        ("kill-rank", 2, *wrong),
        ("kill-rank-0", 3, *wrong),
        ("kill-all", 4, *wrong),
        ("sigterm", 0, "Identical", ""),
    ]
    assert report["nondeterminism"] is None and {"batches", "weights"} <= set(report["compared"])
    assert (tmp_path / "state-0.pt").read_text() == "an earlier result"
    assert sorted(os.listdir(tmp_path)) == [".gitignore", "disttrain-runs", "state-0.pt", "train.py"]  # noqa: PTH208


@pytest.mark.more
def test_loop_with_own_resume_is_identical(tmp_path: Path) -> None:
    """The script saves step 12, between the checkpoint of step 11 and the kill of all ranks."""
    shutil.copy(SCRIPTS / "loop_snapshots.py", tmp_path / "train.py")
    command = ("python", "train.py", "--output-dir=out", "own_resume")
    arguments = ("--processes-per-worker=2", "--resume-loops", "-o", "json", "--", *command)
    rows = json.loads(run_verify(tmp_path, *arguments, code=0).stdout)["faults"]
    assert [(row["method"], row["lostSteps"]) for row in rows[:3]] == [("Memory", 2), ("Memory", 2), ("Checkpoint", 2)]
    assert {row["recoveryExact"] for row in rows} == {"True"} and rows[3]["lostSteps"] == 0


@pytest.mark.more
def test_long_task_is_stopped_and_identical(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples/digits", tmp_path / "digits")
    arguments = ("--steps=8", "-o", "json", "--entrypoint=digits.task:build", "--", "--epochs=100000", "--width=4")
    report = json.loads(run_verify(tmp_path, *arguments, code=0).stdout)
    assert (report["ranks"], report["steps"], report["hasFinalWeights"]) == (2, 8, False)
    assert [row["lostSteps"] for row in report["faults"]] == [2, 2, 2, 0]
    assert all(row["recoverSeconds"] is not None for row in report["faults"])
    assert [row["method"] for row in report["faults"][:3]] == ["Memory", "Memory", "Checkpoint"]
    assert {"batches", "weights"} <= set(report["compared"])


@pytest.mark.more
def test_unseeded_compiled_script_is_inconclusive(tmp_path: Path) -> None:
    script = (SCRIPTS / "ddp_loop.py").read_text().replace("torch.manual_seed(0)", "torch.seed()")
    script = script.replace("Parallel(model)", "Parallel(torch.compile(model, backend='eager', fullgraph=True))")
    (tmp_path / "train.py").write_text(script)
    line = ("sh", "-c", "torchrun --nproc-per-node 2 train.py --resume && python evaluate.py")
    output = run_verify(tmp_path, "--", *line, code=3).stdout
    assert "The program is not deterministic" in output
    assert "20 steps: number of steps, restored weights, batches, learning rates." in output
    assert output.count("no difference in what could be compared") == 4, output


@pytest.mark.more
@pytest.mark.parametrize(
    "code",
    [
        "import shutil; shutil.rmtree('{}')",
        "import torch; torch.save(1, '{}/model')",
        "import numpy, safetensors.numpy as s; s.save_file(dict(a=numpy.ones(1)), '{}/model')",
    ],
)
def test_absolute_output_is_refused(tmp_path: Path, code: str) -> None:
    output = tmp_path / "out"
    output.mkdir()
    (output / "model").write_text("an earlier result")
    done = run_verify(tmp_path, "--workers=1", "--", "python", "-c", code.format(output), code=2)
    assert f"tried to change {output}" in done.stderr
    assert {path.name: path.read_text() for path in output.iterdir()} == {"model": "an earlier result"}


@pytest.mark.more
@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.name)
def test_recipe_is_exact(tmp_path: Path, recipe: Recipe) -> None:
    report = verify_recipe(recipe, tmp_path)
    assert report["verdict"] == "Identical", json.dumps(report, indent=1)
    assert len(report["faults"]) == 4 and report["hasFinalWeights"] and "batches" in report["compared"]
