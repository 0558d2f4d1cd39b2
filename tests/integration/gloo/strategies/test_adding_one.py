"""Add the methods of docs/development/extending.md to a copy of the tree, and run the tests that the page links to."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

pytest.importorskip("torch")

import torch

from disttrain_contract.combinations import validation_errors
from disttrain_contract.strategy import (
    METHODS,
    PLANS,
    Compression,
    Parallelism,
    Privacy,
    StrategyConfig,
    Synchronization,
)
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.task.strategies import make_strategy
from support.documentation import read_marked_blocks
from support.tasks.basic import build

pytestmark = pytest.mark.torch

ROOT = Path(__file__).parents[4]
BLOCKS = read_marked_blocks(ROOT / "docs" / "development" / "extending.md")
MODULE, LOCAL_MODULE = BLOCKS["one_message"], BLOCKS["midrange"]
REGISTRY_LINE, LOCAL_REGISTRY_LINE = BLOCKS["registry"].splitlines(keepends=True)
TEST = (ROOT / "tests/support/extensions/one_message_tests.py").read_text()
LOCAL_TEST = (ROOT / "tests/support/extensions/midrange_tests.py").read_text()
ONE_MESSAGE = Synchronization(method="oneMessage")


def copy_tree(tree: Path) -> None:
    for folder in ("operator/disttrain", "operator/disttrain_api", "trainer_image", "tests/support"):
        shutil.copytree(ROOT / folder, tree / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "tests/conftest.py", "tests/preload.py"):
        shutil.copy(ROOT / file, tree / file)


def add_method(tree: Path, name: str, module: str, line: str) -> None:
    """Add only the page's module and registry line to a copy of the tree."""
    (tree / f"trainer_image/disttrain_runtime/task/strategies/sync/{name}.py").write_text(module)
    registry = tree / "trainer_image/disttrain_contract/strategy.py"
    source, count = re.subn(r"(?m)^METHODS\b.*\{\n", lambda match: match[0] + line, registry.read_text())
    assert count == 1
    registry.write_text(source)


def run_module(tree: Path, *arguments: str) -> str:
    """Run `python -m` in the copy, and return its output."""
    # The original root comes last, for the modules that conftest.py imports.
    path = os.pathsep.join(map(str, (tree, tree / "trainer_image", tree / "operator", ROOT)))
    result = subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_documented_methods_train_under_every_plan(tmp_path: Path) -> None:
    copy_tree(tmp_path)
    add_method(tmp_path, "one_message", MODULE, REGISTRY_LINE)
    add_method(tmp_path, "midrange", LOCAL_MODULE, LOCAL_REGISTRY_LINE)
    (tmp_path / "tests" / "test_one_message.py").write_text(TEST)
    (tmp_path / "tests" / "test_midrange.py").write_text(LOCAL_TEST)
    output = run_module(tmp_path, "pytest", "-v", "-p", "no:cacheprovider", "tests")
    for test in ("test_matches_single_process", "test_matches_formula"):
        assert set(re.findall(rf"{test}\[(\w+)\] PASSED", output)) == set(PLANS)
    assert f"{2 * len(PLANS) + 2} passed" in output


def test_registry_line_reaches_crd(tmp_path: Path) -> None:
    copy_tree(tmp_path)
    add_method(tmp_path, "one_message", MODULE, REGISTRY_LINE)
    crd = yaml.safe_load(run_module(tmp_path, "disttrain_api.crd"))
    spec = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    strategy = spec["properties"]["strategy"]["properties"]
    assert set(strategy["synchronization"]["properties"]["method"]["enum"]) == {"oneMessage", *METHODS}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"parallelism": Parallelism(shard="full")}, "makes all ranks one replica"),
        ({"compression": Compression(method="topK")}, "does not support compression"),
        ({"privacy": Privacy(noise_multiplier=1.0, max_grad_norm=1.0)}, "privacy.unit sample"),
        ({"privacy": Privacy(unit="worker", noise_multiplier=1.0, max_grad_norm=1.0)}, "privacy.unit worker"),
    ],
)
def test_new_method_rejects_options_that_need_its_support(fields: dict[str, Any], message: str) -> None:
    (error,) = validation_errors(StrategyConfig(synchronization=ONE_MESSAGE, **fields))
    assert message in error


def test_unregistered_method_is_rejected() -> None:
    """This also shows that the tests above use the copy."""
    with pytest.raises(EntrypointError, match="'oneMessage' is unknown to this runtime. Use one of: allReduce, "):
        make_strategy(StrategyConfig(synchronization=ONE_MESSAGE), build(), torch.device("cpu"))
