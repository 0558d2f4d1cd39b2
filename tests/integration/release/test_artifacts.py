"""Builds the wheel and the chart as a release does, and uses them without the checkout."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml

from dev.cluster.paths import REPOSITORY
from dev.lint_workflows import lint_workflows
from dev.release import build_wheel, check_versions, package_chart, read_versions
from support.helm import get_one, require_helm
from support.suppressed_errors import get_environment

VERSION = check_versions(read_versions(REPOSITORY))
IMPORT_ALL = """
import importlib, pkgutil, disttrain
for module in pkgutil.walk_packages(disttrain.__path__, "disttrain."):
    if not module.name.startswith("disttrain.sdk.tune") and not module.name.endswith("__main__"):
        importlib.import_module(module.name)
        print(module.name)
"""
"""Commands import their modules lazily, so `--help` alone would not reveal a missing dependency.

`tune` has its own extra.
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("dist"))


def test_wheel_has_every_file_of_packages(wheel: Path) -> None:
    """The build leaves out whatever .gitignore matches, such as a bundled library in a folder named dist."""
    expected = {
        file.relative_to(package.parent).as_posix()
        for root in ("operator", "trainer_image")
        for package in (REPOSITORY / root).glob("disttrain*")
        for file in package.rglob("*")
        if file.is_file() and "__pycache__" not in file.parts
    }
    assert {"disttrain/cli/main.py", "disttrain_runtime/instrumentation/site/sitecustomize.py"} <= expected
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.more
def test_installed_cli_works_without_checkout(wheel: Path, tmp_path: Path) -> None:
    uv, venv = Path(sys.executable).with_name("uv"), tmp_path / "venv"
    subprocess.run([uv, "venv", "--quiet", "--python", sys.executable, venv], cwd=tmp_path, check=True)
    subprocess.run([uv, "pip", "install", "--quiet", "--python", venv, f"{wheel}[cli]"], cwd=tmp_path, check=True)
    env = {"PATH": f"{venv / 'bin'}{os.pathsep}{os.defpath}", "HOME": str(tmp_path)} | get_environment()

    def run(*command: str) -> str:
        process = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120)
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stdout

    assert run("kubectl-disttrain", "--version") == f"disttrain {VERSION}\n"
    assert "disttrain.cli.explain" in run("python", "-c", IMPORT_ALL).split()
    assert "digits" in run(
        "disttrain", "explain", "--offline", "-f", str(REPOSITORY / "examples" / "digits" / "job.yaml")
    )
    job = json.loads(run("disttrain", "run", "--local", "-o", "json", "--", "sh", "-c", "true"))
    assert job["status"]["state"] == "Succeeded"


@pytest.mark.more
@pytest.mark.server
def test_packaged_chart_uses_released_images(tmp_path: Path) -> None:
    chart = package_chart(require_helm(), tmp_path, "registry.example.com/team", VERSION)
    text = subprocess.run([require_helm(), "template", "x", chart], capture_output=True, text=True, check=True).stdout
    objects = [obj for obj in yaml.safe_load_all(text) if obj]
    (container,) = get_one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"registry.example.com/team/operator:{VERSION}"
    assert f"registry.example.com/team/trainer:{VERSION}" in text


@pytest.mark.more
def test_workflow_errors_are_found(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    steps = [{"run": "echo ${{ github.no_such_field }}"}, {"run": "rm -r $FOLDER"}]
    workflow = tmp_path / "bad.yaml"
    workflow.write_text(yaml.safe_dump({"on": "push", "jobs": {"a": {"runs-on": "ubuntu-24.04", "steps": steps}}}))
    assert lint_workflows([workflow]) == 1
    output = capfd.readouterr().out
    assert "no_such_field" in output and "SC2086" in output
