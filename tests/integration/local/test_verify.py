"""Tests `disttrain verify --local` with real ranks."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from support.harness.local_run import CLI, ROOT, SCRIPTS, build_environment
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch

METHODS = {"kill-rank": "Memory", "kill-all": "Checkpoint", "kill-rank-0": "Memory"}


def run_verify(directory: Path, *arguments: str, code: int) -> subprocess.CompletedProcess[str]:
    command = [*CLI, "verify", "--local", "--timeout=600", *arguments]
    scripts = [directory / word for word in arguments]
    return run_python(command, cwd=directory, env=build_environment(), scripts=scripts, timeout=900, code=code)


def write_noisy_script(directory: Path, name: str, *replacements: tuple[str, str]) -> None:
    """Write a script whose gradients have rounding errors that no seed determines."""
    noise = "[p.register_hook(lambda g: g * (1 + 1e-8 * os.urandom(1)[0])) for p in model.parameters()]"
    script = "import os\n" + (SCRIPTS / name).read_text()
    for old, new in (("optimizer = ", f"{noise}; optimizer = "), *replacements):
        assert old in script
        script = script.replace(old, new)
    (directory / "train.py").write_text(script)


def test_forgotten_average_is_found_despite_rounding(tmp_path: Path) -> None:
    write_noisy_script(tmp_path, "forgets_average.py")
    (tmp_path / ".gitignore").write_text("*.pt\n")
    (tmp_path / "state-0.pt").write_text("an earlier result")
    arguments = ("--processes-per-worker=2", "-o", "json", "--", "python", "train.py", "state")
    row = json.loads(run_verify(tmp_path, *arguments, code=1).stdout)["faults"][0]
    assert (row["fault"], row["lostSteps"], row["verdict"]) == ("kill-rank", 3, "Different")
    assert "not restored before step 4 on rank 0, such as an average" in row["detail"]
    assert (tmp_path / "state-0.pt").read_text() == "an earlier result"
    assert sorted(os.listdir(tmp_path)) == [".gitignore", "disttrain-runs", "state-0.pt", "train.py"]  # noqa: PTH208


def test_hang_and_nan_are_healed(tmp_path: Path) -> None:
    shutil.copy(SCRIPTS / "ddp_loop.py", tmp_path / "train.py")
    arguments = ("--fault=hang", "--fault=nan", "--resume-loops", "-o", "json", "--", "python", "train.py")
    report = json.loads(run_verify(tmp_path, *arguments, code=0).stdout)
    assert {row["fault"]: row["method"] for row in report["faults"]} == {"hang": "Memory", "nan": "Memory"}
    assert report["verdict"] == "Identical"


def test_long_task_is_stopped_and_identical(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples/digits", tmp_path / "digits")
    arguments = ("--steps=12", "-o", "json", "--entrypoint=digits.task:build", "--", "--epochs=100000", "--width=4")
    report = json.loads(run_verify(tmp_path, *arguments, code=0).stdout)
    assert (report["verdict"], report["ranks"], report["steps"]) == ("Identical", 2, 12)
    assert all(row["lostSteps"] >= 2 for row in report["faults"])
    assert {row["fault"]: row["method"] for row in report["faults"]} == METHODS


def test_absolute_output_is_refused(tmp_path: Path) -> None:
    code = "import shutil; shutil.rmtree('{}')"
    output = tmp_path / "out"
    output.mkdir()
    (output / "model").write_text("an earlier result")
    done = run_verify(tmp_path, "--workers=1", "--", "python", "-c", code.format(output), code=2)
    assert f"tried to change {output}" in done.stderr
    assert {path.name: path.read_text() for path in output.iterdir()} == {"model": "an earlier result"}


def test_fabric_loop_with_own_saves_is_identical(tmp_path: Path) -> None:
    shutil.copy(SCRIPTS / "fabric_saves.py", tmp_path)
    arguments = ("--processes-per-worker=2", "--baseline", "--resume-loops", "-o", "json")
    report = json.loads(run_verify(tmp_path, *arguments, "--", "python", "fabric_saves.py", code=0).stdout)
    assert {row["verdict"] for row in report["faults"]} == {"Identical"}
