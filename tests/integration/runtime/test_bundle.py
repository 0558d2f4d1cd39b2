"""Tests the bundle with real interpreters in empty virtual environments. tests/e2e/test_images.py uses real images."""

from __future__ import annotations

import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from disttrain_contract.env import RunConfig, WorkerEnv
from disttrain_contract.strategy import Privacy, StrategyConfig
from disttrain_runtime.agent.bootstrap import check_task, link_home
from disttrain_runtime.bundle.bytecode import compile_imports
from support.suppressed_errors import get_environment

SOURCE = Path(__file__).parents[3] / "trainer_image"
SITE_PACKAGES = f"lib/python3.{sys.version_info.minor}/site-packages"


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("bundle") / "disttrain"
    shutil.copytree(SOURCE / "bundle", root)
    for package in ("disttrain_runtime", "disttrain_contract"):
        shutil.copytree(SOURCE / package, root / "lib" / package)
    (root / "packages").mkdir()
    (root / "packages/dependency.py").write_text("ORIGIN = 'bundle'")
    (root / "lib/disttrain_runtime/client.py").write_text("from dependency import ORIGIN")
    (root / "lib/disttrain_runtime/preload.py").write_text("import importlib; importlib.import_module('dependency')")
    return root


def create_environment(prefix: Path, torch: str | None = None) -> Path:
    """Create a virtual environment, optionally with the files by which torch is recognized, and return its `bin`."""
    venv.create(prefix, symlinks=True)
    if torch is not None:
        (prefix / SITE_PACKAGES / "torch").mkdir()
        (prefix / SITE_PACKAGES / "torch/__init__.py").touch()
        (prefix / SITE_PACKAGES / "torch/version.py").write_text(f"__version__ = '{torch}'")
    return prefix / "bin"


def start(bundle: Path, folder: Path, path: Path, run: RunConfig, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the pod's command for a job of one worker without an operator."""
    names = dict.fromkeys(("job", "job_uid", "namespace", "pod_name", "pod_uid", "pod_ip", "node_name"), "x")
    worker = WorkerEnv(**names, worker_index=0, workers=1, operator_url="", run=run)
    environment = worker.to_env() | {"PATH": str(path), "HOME": str(folder / "home")} | get_environment()
    command = ["/bin/sh", str(bundle / "bin/start"), *arguments]
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=60)


def python(code: str) -> tuple[str, ...]:
    return ("python", "-c", code)


def test_command_runs_without_torch_in_its_working_directory(bundle, tmp_path):
    (tmp_path / "asyncio.py").write_text("raise RuntimeError('the agent imported a file of the user')")
    run = RunConfig(command=python("import os; print('in', os.getcwd())"), working_dir="$(HOME)/new")
    result = start(bundle, tmp_path, create_environment(tmp_path / "env"), run)
    assert result.returncode == 0 and f"in {tmp_path}/home/new" in result.stdout, result


def test_only_environment_with_torch_is_put_on_path(bundle, tmp_path):
    create_environment(tmp_path / ".venv", torch="2.8.0")
    run = RunConfig(command=python("import sys; print('prefix', sys.prefix)"))
    result = start(bundle, tmp_path, create_environment(tmp_path / "base"), run)
    assert f"prefix {tmp_path}/.venv" in result.stdout, result


def test_image_without_python_is_refused(bundle, tmp_path):
    if list(Path("/opt").glob("*/bin/python")):
        pytest.skip("this machine has a Python in /opt, which the script would find")
    result = start(bundle, tmp_path, tmp_path, RunConfig(command=python("")))
    assert result.returncode == 69 and "there is no python or python3 on PATH" in result.stdout


def test_old_python_is_refused(bundle, tmp_path):
    programs = create_environment(tmp_path / "env")
    (tmp_path / "env" / SITE_PACKAGES / "old.pth").write_text(
        "import sys; sys.version_info, sys.version = (3, 9), '3.9.1'"
    )
    result = start(bundle, tmp_path, programs, RunConfig(command=python("")), str(programs / "python"))
    assert result.returncode == 69 and "python is Python 3.9.1. Use an image with" in result.stdout


def test_task_on_old_torch_is_refused(bundle, tmp_path):
    result = start(bundle, tmp_path, create_environment(tmp_path / "env", "2.13.1+cpu"), RunConfig(entrypoint="a:b"))
    assert result.returncode == 69 and "needs torch 2.14 or newer, but the image has torch 2.13.1+cpu" in result.stdout


def test_task_requirements():
    def has_only_numpy(name: str) -> bool:
        return name == "numpy"

    assert check_task(StrategyConfig(), "2.14.0a0+git1", lambda _: False) is None
    assert "needs torch" in check_task(StrategyConfig(), None, has_only_numpy)
    private = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0))
    assert check_task(private, "2.16.0", has_only_numpy).endswith("opacus, cryptography")


def run_rank(bundle: Path, programs: Path, code: str) -> str:
    environment = {"PYTHONPATH": str(bundle / "lib")}
    return subprocess.run([programs / "python", "-c", code], env=environment, capture_output=True, text=True).stdout


def test_bundled_package_is_only_a_fallback_for_the_runtime(bundle, tmp_path):
    programs = create_environment(tmp_path)
    code = (
        "import disttrain_runtime, importlib.util; print(importlib.util.find_spec('dependency') is not None); "
        "from disttrain_runtime.client import ORIGIN; print(ORIGIN)"
    )
    assert run_rank(bundle, programs, code).split() == ["False", "bundle"]
    assert run_rank(bundle, programs, "import disttrain_runtime.preload; print('imported')") == ""
    (tmp_path / SITE_PACKAGES / "dependency.py").write_text("ORIGIN = 'image'")
    assert run_rank(bundle, programs, code).split() == ["True", "image"]


def test_only_imported_modules_are_compiled(tmp_path, monkeypatch):
    sources = {
        "lib/ours/__init__.py": "",
        "lib/ours/main.py": "import yaml\nfrom ours import (\n    used,\n)\ndef f():\n    import ours.late",
        "lib/ours/used.py": "from lacking.part import name\nraise SystemExit",
        "lib/ours/late.py": "",
        "packages/lacking/__init__.py": "try:\n    import single\nexcept ImportError:\n    pass",
        "packages/lacking/newer.py": "not Python at all",
        "packages/lacking/part.py": "",
        "packages/single.py": "",
        "packages/yaml.py": "",  # The image's own takes precedence.
    }
    for name, source in sources.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    compile_imports(tmp_path, ["ours.main"])
    compiled = sorted(file.name.partition(".")[0] for file in tmp_path.rglob("*.pyc"))
    assert compiled == ["__init__", "__init__", "main", "part", "single", "used"]


def test_fork_server_compiles_what_it_has_not_imported_yet(bundle, tmp_path):
    (bundle / "lib/stuck.py").write_text("import os\nos._exit(0)\nimport upcoming")
    (bundle / "lib/upcoming.py").touch()
    code = "from disttrain_runtime.agent.forkserver.server import import_modules; import_modules(['stuck'])"
    run_rank(bundle, create_environment(tmp_path), code)  # The output ends when the compiling process has exited too.
    assert list(bundle.glob("lib/__pycache__/upcoming.*.pyc"))


def test_sitecustomize_of_the_image_still_runs(bundle, tmp_path):
    programs = create_environment(tmp_path)
    expected = run_rank(tmp_path, programs, "import sitecustomize; print(sitecustomize.__file__)")  # Debian has one.
    (tmp_path / SITE_PACKAGES / "sitecustomize.py").touch()
    found = run_rank(bundle, programs, "import sitecustomize; print(sitecustomize.__file__)")
    assert found == (expected or f"{tmp_path / SITE_PACKAGES}/sitecustomize.py\n")


def test_home_of_the_image_is_linked_without_replacing_mounts(tmp_path):
    for directory in ("image/.local", "image/.cache", "home/.cache"):
        (tmp_path / directory).mkdir(parents=True)
    link_home(tmp_path / "image", tmp_path / "home")
    assert (tmp_path / "home/.local").readlink() == tmp_path / "image/.local"
    assert not (tmp_path / "home/.cache").is_symlink()
