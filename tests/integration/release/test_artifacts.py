"""Builds the wheel and the chart as a release does, and uses them without the checkout."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement

import disttrain_runtime
from dev.cluster.paths import REPOSITORY
from dev.lint_workflows import lint_workflows
from dev.release import build_wheel, check_versions, package_chart, read_versions
from support.helm import get_one, require_helm
from support.suppressed_errors import get_environment

VERSION = check_versions(read_versions(REPOSITORY))
UV = Path(sys.executable).with_name("uv")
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
IMPORT_RUNTIME = """
import sys
sys.path.append(sys.argv[1])
sys.modules.update(dict.fromkeys(["aiohttp", "kopf", "kubernetes", "pydantic", "rich", "typer", "websockets", "yaml"]))
from disttrain_runtime import *
print(sys.modules["disttrain_runtime"].__file__)
"""
"""Takes torch from the directory in its argument, but none of the dependencies of the operator and the CLI."""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("dist"))


@pytest.fixture(scope="module")
def runtime_venv(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an environment that has the wheel without any extra."""
    venv = tmp_path_factory.mktemp("runtime") / "venv"
    install(str(wheel), venv)
    return venv


def install(requirement: str, venv: Path) -> None:
    subprocess.run([UV, "venv", "--quiet", "--python", sys.executable, venv], cwd=venv.parent, check=True)
    subprocess.run([UV, "pip", "install", "--quiet", "--python", venv, requirement], cwd=venv.parent, check=True)


def run_in(venv: Path, *command: str | Path) -> subprocess.CompletedProcess[str]:
    env = {"PATH": f"{venv / 'bin'}{os.pathsep}{os.defpath}", "HOME": str(venv.parent)} | get_environment()
    return subprocess.run(command, cwd=venv.parent, env=env, capture_output=True, text=True, timeout=300)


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
    assert "disttrain_runtime/py.typed" in expected
    expected |= {
        f"disttrain_files/{file.relative_to(REPOSITORY / 'helm').as_posix()}"
        for folder in ("disttrain", "example")
        for file in (REPOSITORY / "helm" / folder).rglob("*")
        if file.is_file() and "__pycache__" not in file.parts
    }
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.parametrize("python", ["3.10", "3.14"])
def test_runtime_has_three_dependencies(wheel: Path, tmp_path: Path, python: str) -> None:
    command = [UV, "pip", "compile", "--quiet", "--no-header", "--no-annotate", "--python-version", python, "-"]
    pins = subprocess.check_output(command, input=f"disttrain @ {wheel.as_uri()}", cwd=tmp_path, text=True)
    names = {Requirement(line).name for line in pins.splitlines()}
    assert names == {"disttrain", "safetensors", "typing-extensions", "xxhash"}


def test_rich_13_satisfies_cli(wheel: Path, tmp_path: Path) -> None:
    """cached-path does not accept a newer one."""
    requirements = f"disttrain[cli] @ {wheel.as_uri()}\nrich<14"
    assert "rich==13." in subprocess.check_output(
        [UV, "pip", "compile", "-"], input=requirements, cwd=tmp_path, text=True
    )


@pytest.mark.torch
def test_public_names_import_without_extras(runtime_venv: Path) -> None:
    process = run_in(runtime_venv, "python", "-c", IMPORT_RUNTIME, sysconfig.get_path("purelib"))
    assert process.stdout.startswith(str(runtime_venv)), process.stderr


def test_public_names_have_types(runtime_venv: Path) -> None:
    lines = [f"reveal_type(disttrain_runtime.{name})" for name in disttrain_runtime.__all__]
    program = "\n".join(["import disttrain_runtime", *lines, "disttrain_runtime.misspelled"])
    mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", runtime_venv / "bin/python"]
    output = run_in(runtime_venv, *mypy, "-c", program).stdout
    assert output.count('Revealed type is "def ') == len(lines), output
    assert output.count("error:") == 1 and 'no attribute "misspelled"' in output, output


def test_command_names_missing_extra(runtime_venv: Path) -> None:
    process = run_in(runtime_venv, "disttrain", "list")
    assert process.returncode == 2 and "[cli]'" in process.stderr and "Traceback" not in process.stderr


@pytest.mark.server
def test_installed_cli_works_without_checkout(wheel: Path, tmp_path: Path) -> None:
    install(f"{wheel}[cli]", venv := tmp_path / "venv")

    def run(*command: str) -> str:
        process = run_in(venv, *command)
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stdout

    assert run("kubectl-disttrain", "--version") == f"disttrain {VERSION}\n"
    assert "disttrain.cli.explain" in run("python", "-c", IMPORT_ALL).split()
    run("disttrain", "unpack")
    assert "kind: CustomResourceDefinition" in run(str(require_helm()), "template", "disttrain", "./chart")
    assert "is valid" in run("disttrain", "explain", "--offline", "-f", "example/job.yaml")
    job = json.loads(run("disttrain", "run", "--local", "-o", "json", "--", "sh", "-c", "true"))
    assert job["status"]["state"] == "Succeeded"


@pytest.mark.server
def test_packaged_chart_uses_released_images(tmp_path: Path) -> None:
    chart = package_chart(require_helm(), tmp_path, "registry.example.com/team", VERSION)
    text = subprocess.run([require_helm(), "template", "x", chart], capture_output=True, text=True, check=True).stdout
    objects = [obj for obj in yaml.safe_load_all(text) if obj]
    (container,) = get_one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"registry.example.com/team/operator:{VERSION}"
    assert f"registry.example.com/team/trainer:{VERSION}" in text


def test_workflow_errors_are_found(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    steps = [{"run": "echo ${{ github.no_such_field }}"}, {"run": "rm -r $FOLDER"}]
    workflow = tmp_path / "bad.yaml"
    workflow.write_text(yaml.safe_dump({"on": "push", "jobs": {"a": {"runs-on": "ubuntu-24.04", "steps": steps}}}))
    assert lint_workflows([workflow]) == 1
    output = capfd.readouterr().out
    assert "no_such_field" in output and "SC2086" in output
