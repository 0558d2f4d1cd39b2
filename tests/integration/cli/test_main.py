"""Tests the CLI in a process of its own: its imports, its scripts and a closed pipe."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.api_objects import condition, job, pod
from support.fakes.api import JOBS, FakeApi


def test_help_imports_no_heavy_modules() -> None:
    code = (
        "import sys; from disttrain.cli.main import run; run(['--help']); "
        "print([m for m in ('torch', 'kopf', 'kubernetes', 'pydantic', 'rich', 'yaml', 'aiohttp') if m in sys.modules])"
    )
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert output.splitlines()[-1] == "[]"


@pytest.mark.parametrize(("command", "reader", "read"), [("list -o json", "head -1", "{\n"), ("--help", "true", "")])
def test_closed_pipe_exits_0(api: FakeApi, tmp_path: Path, command: str, reader: str, read: str) -> None:
    """The broken pipe can surface in the final flush or in the middle of a command."""
    for n in range(200):
        api.put(JOBS, job(f"job-{n}"))
    environment = os.environ | {"KUBECONFIG": str(api.kubeconfig(tmp_path / "config"))}
    done = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {sys.executable} -m disttrain.cli.main {command} | {reader}"],
        capture_output=True, text=True, check=False, timeout=60, env=environment,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, read, "")


def test_both_scripts_are_installed() -> None:
    for name in ("disttrain", "kubectl-disttrain"):
        script = Path(sys.executable).with_name(name)
        assert subprocess.run([script, "--version"], capture_output=True, text=True, check=True).stdout.startswith(
            "disttrain "
        )


def test_explain_imports_no_heavy_modules() -> None:
    code = (
        "import sys; from disttrain.cli.main import run; "
        "run(['explain', '--offline', '-f', 'examples/digits/job.yaml']); "
        "print([m for m in ('torch', 'kopf', 'aiohttp') if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=Path(__file__).parents[3]
    )
    assert done.stdout.splitlines()[-1] == "[]"


def test_late_import_names_missing_extra() -> None:
    code = "import sys; sys.modules['pydantic'] = None; from disttrain.cli.entry_point import main; main()"
    process = subprocess.run([sys.executable, "-c", code, "explain", "-f", "job.yaml"], capture_output=True, text=True)
    assert process.returncode == 2 and "needs the extra `cli`, but pydantic is not installed" in process.stderr


def test_older_python_gets_one_line_with_the_command() -> None:
    script = str(Path(sys.executable).with_name("disttrain"))
    code = f"import runpy, sys; sys.version_info = (3, 12, 0); runpy.run_path({script!r}, run_name='__main__')"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    (line,) = process.stderr.splitlines()
    assert process.returncode == 1 and "pipx install --python python3.15" in line


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("list -o wide", "Failed"),
        ("get mnist -o yaml", "reason: Bug"),
        ("describe mnist", "a typo"),
        ("logs mnist", "hi"),
    ],
)
def test_reading_commands_import_only_what_they_use(api: FakeApi, tmp_path: Path, command: str, expected: str) -> None:
    api.put(JOBS, job())
    api.status("mnist", state="Failed", conditions=[condition("Failed", "True", "Bug", "a typo")])
    api.put("pods", pod("mnist", 0, phase="Failed"))
    api.print("mnist-0", "hi")
    environment = os.environ | {"KUBECONFIG": str(api.kubeconfig(tmp_path / "config"))}
    script = Path(sys.executable).with_name("disttrain")
    done = subprocess.run(
        [sys.executable, "-X", "importtime", script, *command.split()], capture_output=True, text=True, env=environment
    )
    assert expected in done.stdout, done.stderr[-2000:]
    assert "kubernetes.dynamic" not in done.stderr
