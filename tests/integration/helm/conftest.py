"""Fixtures that render the chart with the real helm."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.helm import CHART, Objects, Render, require_helm


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that need helm as `server`, so that they run after helm has been installed."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent) and "helm" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.server)


@pytest.fixture(scope="session")
def helm() -> Path:
    return require_helm()


@pytest.fixture(scope="session")
def run_helm(helm: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., subprocess.CompletedProcess[str]]:
    """Run helm without the user's configuration."""
    home = tmp_path_factory.mktemp("helm")
    env = {"PATH": os.environ["PATH"], "HOME": str(home), "KUBECONFIG": str(home / "none")}

    def run(*args: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([helm, *args], capture_output=True, text=True, env=env, check=False, timeout=60)

    return run


@pytest.fixture(scope="session")
def render(run_helm: Callable[..., subprocess.CompletedProcess[str]]) -> Render:
    """Return the objects of release `disttrain` in `disttrain-system`, with keyword arguments as values."""

    @lru_cache(maxsize=64)  # Rendering takes half a second, and most tests use the defaults.
    def text(*args: str) -> str:
        process = run_helm("template", "disttrain", str(CHART), "--namespace", "disttrain-system", *args)
        assert process.returncode == 0, process.stderr
        return process.stdout

    def objects(**values: Any) -> Objects:
        sets = [flag for name, value in values.items() for flag in ("--set-json", f"{name}={json.dumps(value)}")]
        return [obj for obj in yaml.load_all(text(*sets), yaml.CSafeLoader) if obj]

    return objects
