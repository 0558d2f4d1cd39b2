"""Which Python runs the workers of a local run, and which packages it gets from the CLI's environment."""

from __future__ import annotations

import sys
import venv
from pathlib import Path

import pytest

from disttrain.local.interpreter import select_interpreter


def test_other_python_gets_the_packages_that_it_lacks(tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    (site,) = tmp_path.glob("lib/*/site-packages")
    for name in ("torch.py", "yaml.py"):
        (site / name).touch()
    packages = set(select_interpreter({"PATH": str(tmp_path / "bin")}).packages)
    assert packages >= {"disttrain_runtime", "websockets", "safetensors", "jsonargparse", "xxhash"}
    assert "yaml" not in packages


def test_python_on_the_path_is_used_if_neither_has_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    venv.create(tmp_path, symlinks=True)
    monkeypatch.setitem(sys.modules, "torch", None)
    assert select_interpreter({"PATH": str(tmp_path / "bin")}).python == tmp_path / "bin/python"
