"""Which Python runs the workers of a local run, and which packages it gets from the CLI's environment."""

from __future__ import annotations

import json
import sys
import venv
from pathlib import Path

import pytest

from disttrain.local.interpreter import select_interpreter
from disttrain.sdk.errors import BadInput


def test_other_python_gets_the_packages_that_it_lacks(tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    (site,) = tmp_path.glob("lib/*/site-packages")
    for name in ("torch.py", "yaml.py"):
        (site / name).touch()
    packages = set(select_interpreter({"PATH": str(tmp_path / "bin")}).packages)
    assert packages >= {"disttrain_runtime", "websockets", "safetensors", "jsonargparse", "xxhash"}
    assert "yaml" not in packages


def select_older(folder: Path, minor: int, *installed: str):
    python = folder / "python"
    python.write_text(f"#!/bin/sh\necho '{json.dumps([[3, minor], installed])}'\n")
    python.chmod(0o755)
    return select_interpreter({"PATH": str(folder)})


@pytest.mark.parametrize(("minor", "missing"), [(10, "websockets xxhash"), (12, "xxhash")])
def test_older_python_without_a_needed_package_is_refused(tmp_path: Path, minor: int, missing: str) -> None:
    with pytest.raises(BadInput) as error:
        select_older(tmp_path, minor, "torch")
    assert error.value.hint.endswith(f"pip install --upgrade {missing}`")


def test_older_python_gets_only_the_packages_that_work_in_it(tmp_path: Path) -> None:
    assert {"obstore", "websockets"} <= set(select_older(tmp_path, 11, "torch", "xxhash").packages)
    assert "obstore" not in select_older(tmp_path, 10, "torch", "xxhash", "websockets").packages


def test_python_on_the_path_is_used_if_neither_has_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    venv.create(tmp_path, symlinks=True)
    monkeypatch.setitem(sys.modules, "torch", None)
    assert select_interpreter({"PATH": str(tmp_path / "bin")}).python == tmp_path / "bin/python"
